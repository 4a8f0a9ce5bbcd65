"""Forwarding of batches to other nodes, and of results back to the originating node.

If the connection closes or the recipient is deposed, the attempt has an unknown outcome. A batch of
writes is then sent as a ``Resolve`` (see ``cluster.replica.receipts``).

Large results are sent in chunks, one at a time, so that other messages are not delayed. All chunks
reflect the same point in time, because the replica read them at once. A message that is still very
large is sent in fragments for the same reason. If possible, these are the chunks of its last
operation (see ``cluster.packing``), so that no node has to copy the whole message.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from io import BytesIO
from typing import Final

import msgspec
from msgspec.structs import replace

from raftcache.cache.command_batch import (
    CommandBatch,
    Results,
    decode_commands,
    decode_results,
    total_value_bytes,
)
from raftcache.cache.engine.fiber import Fiber
from raftcache.cache.engine.registry import spec_of
from raftcache.cache.ops import Atomic, Attempt, Prepare, Read, Result, Set, Status, WriteReceipt
from raftcache.cache.result_size import trim_results
from raftcache.cluster import packing
from raftcache.cluster.batches import FOLLOWER_KINDS, MUTATING_KINDS, PIPELINED_KINDS, Batch
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import (
    BatchKind,
    Forward,
    ForwardReply,
    Fragment,
    InProgress,
    Recall,
    Resolve,
    payload,
)
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.routing.leader_hints import AVOID_S, AVOID_STALLED_S, LeaderHints
from raftcache.cluster.topology import Topology
from raftcache.config.limits import Limits
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.messages import WireError
from raftcache.raft.transport.peers import MAX_FRAME_BYTES, Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Runtime

REPLY_TIMEOUT_S: Final = 0.4
"""Time after which a reply is overdue: about the time to replace a partitioned leader."""
MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024
"""Maximum bytes of values per reply message. A single value is never split."""
FRAGMENT_BYTES: Final = 1024 * 1024
_MIN_FRAGMENTS: Final = 10
"""Messages up to this many ``FRAGMENT_BYTES``, such as any default-size string, stay whole."""
NOTICE_INTERVAL_S: Final = REPLY_TIMEOUT_S / 4
"""Interval between the ``InProgress`` notices that keep forwarded batches from timing out."""

_TOO_LARGE: Final = Result(Status.RESPONSE_TOO_LARGE)
_SLOW_KINDS: Final = frozenset(
    (BatchKind.STALE_READ, BatchKind.TRANSFER, BatchKind.SCAN, BatchKind.SEQUENCE)
)
"""Kinds of batches whose late replies do not mark a node as unresponsive."""


class _Sent(msgspec.Struct):
    """A forwarded batch that awaits its reply."""

    batch: Batch
    progress_at: float
    """When the batch was sent, or its transfer or recipient last made progress."""
    results: list[Result] = []
    """The results so far of a reply that spans several messages."""


class _Fragments:
    """The fragments of one large message that have arrived so far."""

    def __init__(self) -> None:
        self.count = self.size = 0
        self.request: list[bytes] = []
        """The fragments of a ``Forward``, which may be decoded separately."""
        self.reply = BytesIO()
        """The data of a ``ForwardReply``. Joining it at the end would block the event loop."""

    def add(self, fragment: Fragment) -> None:
        self.count += 1
        self.size += len(fragment.data)
        if fragment.reply_to:
            self.reply.write(fragment.data)
        else:
            self.request.append(fragment.data)


class Forwarder:
    """Sender and receiver of forwarded batches."""

    to_sequencer: Callable[[Batch], None]
    """Passes a batch of cross-group transactions to this node's sequencer. ``Node`` sets it."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        leaders: LeaderHints,
        limits: Limits,
        memory: ClientMemory,
    ) -> None:
        self.trace: Callable[[Batch, Sequence[str]], None] | None = None
        """Starts the spans of a received batch. It is set if the node exports traces."""
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._leaders = leaders
        self._memory = memory
        memory.sources.append(lambda: self._buffered_bytes + self._fragment_bytes())
        memory.has_unsent_replies = lambda: any(self._queued_chunks.values())
        self._max_response_bytes = limits.max_response_bytes
        buffered_bytes = max(limits.max_memory_clients // 2, 2 * limits.max_payload_bytes)
        self._max_buffered_bytes = min(buffered_bytes, MAX_FRAME_BYTES // 3)
        self._max_frame = limits.max_frame
        self._timeout_s = limits.default_timeout
        self._serving: dict[Batch, tuple[str, int, int]] = {}
        """The sender, its incarnation and the ``Forward.id`` of each batch being executed."""
        self._running: set[Attempt] = set()
        """The attempts being executed, including canceled ones whose entries may still commit."""
        self._noticed_at = 0.0
        self._fragments: dict[str, _Fragments] = {}
        """The fragments received so far of each node's next large message."""
        self._sent: dict[int, _Sent] = {}
        """Batches awaiting a reply, by ``Forward.id``."""
        self._read_at: dict[int, float] = {}
        """When each remote group's read replica last served a batch."""
        self._sender = runtime.random.getrandbits(63)
        self._unresolved: dict[int, dict[int, None]] = defaultdict(dict)
        """For each group, the IDs of the attempts whose results are needed, in increasing order."""
        self._last_id = 0
        self._buffered_bytes = 0
        """Bytes of values in partially received replies."""
        self._queued_chunks: dict[str, deque[Iterator[Forward | ForwardReply | Fragment]]] = {}
        """Unsent large messages by node, encoded lazily because encoding copies the values."""
        self._sending: set[str] = set()
        """Nodes for which ``_send_next_chunk`` is scheduled."""

    # -- sending to other nodes

    def send(self, node: str, batch: Batch) -> bool:
        """Forward ``batch`` or end it as ``TOO_LARGE``. Return False if disconnected."""
        self._last_id += 1
        if batch.attempt is not None:
            request = Resolve(self._last_id, batch.group, batch.attempt, len(batch.ops))
            if sent := self._peers.send(node, payload(request)):
                self._await_reply(node, request.id, batch)
            return sent
        fragments: Iterator[bytes] | None = None
        if batch.size >= FRAGMENT_BYTES and packing.has_chunks(batch.ops[len(batch.ops) - 1]):
            *others, last = batch.ops
            last, fragments = packing.detach(last)
            ops = CommandBatch([*others, last]).encode()
        else:
            ops = batch.ops.encode()
            if len(ops) > self._max_frame:
                batch.end_attempt(ProposalOutcome.TOO_LARGE)
                return True
            if len(ops) > _MIN_FRAGMENTS * FRAGMENT_BYTES:
                fragments = _split(ops)
                ops = b""
        staleness = batch.max_staleness_s
        message = Forward(
            self._last_id,
            batch.group,
            batch.kind,
            ops,
            -1 if staleness is None else int(staleness * 1000),
            batch.target,
            max(1, int((batch.deadline - self._runtime.now()) * 1000)) if batch.deadline else 0,
            tuple(batch.pipeline_lengths()),
            max(0, int((batch.extensible_until - batch.deadline) * 1000)),
            ticket=batch.ticket,
            arc=batch.arc,
            to_read_replica=batch.to_read_replica,
        )
        if self.trace is not None:
            parents = (request.context.traceparent for request, _, _ in batch.parts)
            message.traceparents = tuple(dict.fromkeys(filter(None, parents)))
        if not batch.idempotent and batch.kind is not BatchKind.SEQUENCE:
            message.attempt = batch.attempt = self._new_attempt(batch.group, message.id)
        if fragments is not None and self._peers.connected(node):
            self._queue(node, self._forward_in_fragments(message, fragments, batch))
        elif fragments is not None or not self._peers.send(node, payload(message)):
            self.release(batch)
            return False
        self._await_reply(node, message.id, batch)
        return True

    def _await_reply(self, node: str, message_id: int, batch: Batch) -> None:
        batch.mark_in_flight()
        batch.sent_to = node
        self._sent[message_id] = _Sent(batch, self._runtime.now())

    def _new_attempt(self, group: int, message_id: int) -> Attempt:
        unresolved = self._unresolved[group]
        unresolved[message_id] = None
        oldest_id = next(iter(unresolved))
        return Attempt(self._sender, message_id, oldest_id, *self._leaders.position_of(group))

    def release(self, batch: Batch) -> None:
        """Let the replicas drop the receipts of the last attempt to forward ``batch``."""
        if batch.attempt is not None:
            del self._unresolved[batch.group][batch.attempt.id]
            batch.mark_resolved()

    def _forward_in_fragments(
        self, message: Forward, fragments: Iterator[bytes], batch: Batch
    ) -> Iterator[Forward | Fragment]:
        """Yield the messages that forward a very large batch, unless the attempt ends first.

        The batch's timeout is suspended while fragments are being sent. It does not restart,
        because repeated attempts would then keep the request waiting for ``max_extension_s``.
        """
        remaining_s = batch.deadline - self._runtime.now()
        for fragment in _numbered(fragments, 0):
            yield fragment
            if batch.finished or message.id not in self._sent:
                yield Fragment(-1, b"")
                return
            self._sent[message.id].progress_at = now = self._runtime.now()
            batch.extend(now + remaining_s)
            message.fragments += 1
        if message.remaining_ms:
            message.remaining_ms = max(1, int((batch.deadline - self._runtime.now()) * 1000))
        message.extension_ms = max(0, int((batch.extensible_until - batch.deadline) * 1000))
        yield message

    @handles(Fragment)
    def on_fragment(self, node: str, message: Fragment) -> None:
        """Buffer a part of a large message from ``node``."""
        if message.index <= 0:
            self._fragments.pop(node, None)
        if message.index >= 0:
            self._fragments.setdefault(node, _Fragments()).add(message)
            self.on_in_progress(node, InProgress([message.reply_to]))

    def _reassemble(self, node: str, count: int) -> _Fragments:
        """Return the ``count`` fragments from ``node``, or raise ``WireError``."""
        fragments = self._fragments.pop(node, _Fragments())
        if fragments.count != count:
            raise WireError(f"received {fragments.count} of {count} fragments from {node!r}")
        return fragments

    def _fragment_bytes(self) -> int:
        return sum(each.size for each in self._fragments.values())

    @handles(InProgress)
    def on_in_progress(self, node: str, message: InProgress) -> None:
        """Restart the timeouts of forwarded batches that ``node`` reports as still in progress."""
        now = self._runtime.now()
        for sent in map(self._sent.get, message.ids):
            if sent is not None and sent.batch.sent_to == node:
                sent.progress_at = now
                sent.batch.extend(now + self._timeout_s)

    def send_recalls(self) -> None:
        """Notify the recipients of the recalled batches. A notice may overtake a large batch."""
        recalls: dict[str, list[int]] = {}
        for message_id, sent in self._sent.items():
            if sent.batch.recalled:
                recalls.setdefault(sent.batch.sent_to, []).append(message_id)
        for node, ids in recalls.items():
            self._peers.send(node, payload(Recall(ids)))

    @handles(Recall)
    def on_recall(self, node: str, message: Recall) -> None:
        ids = set(message.ids)
        for batch, (sender, _, message_id) in self._serving.items():
            if sender == node and message_id in ids:
                mark("forwarded batch recalled")
                batch.recalled = True

    def on_reply(self, node: str, message: ForwardReply) -> None:
        """Process a reply or a chunk of one. Raises ``WireError`` if it is invalid."""
        value = b""
        if message.fragments:
            value = self._reassemble(node, message.fragments).reply.getvalue()
            if not message.results:
                message.results, value = value, b""
        sent = self._sent.get(message.id)
        if sent is None or sent.batch.sent_to != node:
            return  # timed out, or addressed to an earlier incarnation of this node
        batch = sent.batch
        try:
            outcome = ProposalOutcome(message.outcome)
        except ValueError:
            raise WireError(f"invalid outcome {message.outcome}") from None
        try:
            results = decode_results(message.results)
            if value:
                (result,) = results
                results = Results([replace(result, value=value)])
        except ValueError as error:
            raise WireError(f"invalid results from {node!r}: {error}") from None
        if message.position is not None:
            self._leaders.positions[batch.group] = message.position
        if outcome is ProposalOutcome.APPLIED:
            if batch.attempt is not None and buggify("reply to a write lost"):
                self._remove_pending(message.id)
                batch.end_attempt(ProposalOutcome.UNKNOWN)
                return
            count = len(batch.ops)
            if sent.results or len(results) < count:
                self._collect(sent, results)
                if len(sent.results) < count:  # more chunks will follow
                    if batch.idempotent and buggify("rest of a reply lost"):
                        self._remove_pending(message.id)
                        batch.end_attempt(ProposalOutcome.UNKNOWN)
                    return
                results = Results(sent.results)
            if len(results) != count:
                raise WireError(f"unexpected number of results from {node!r}: {len(results)}")
        self._remove_pending(message.id)
        if batch.to_read_replica:  # its hints are ignored, because it may be cut off
            if outcome is ProposalOutcome.NOT_APPLIED:
                mark("read replica rejects a batch")
                self._leaders.avoid_read_replica(node, batch.group, AVOID_S)
            else:
                self._read_at[batch.group] = self._runtime.now()
            batch.end_attempt(outcome, results)
            return
        batch.end_attempt(outcome, results)
        if outcome is not ProposalOutcome.APPLIED:
            self._leaders.on_rejection(
                node, batch.group, message.leader, message.no_leader_expected
            )

    def _collect(self, sent: _Sent, results: Sequence[Result]) -> None:
        """Buffer partial results of a forwarded batch whose reply spans several messages."""
        sent.results += results
        sent.progress_at = self._runtime.now()
        ops = sent.batch.ops
        self._buffered_bytes += total_value_bytes(results)
        if self._buffered_bytes > self._max_buffered_bytes and all(map(_only_reads, ops)):
            # Too much is buffered, probably because of this reply, so drop its remaining results.
            sent.results += [_TOO_LARGE] * (len(ops) - len(sent.results))

    def _remove_pending(self, message_id: int) -> None:
        if results := self._sent.pop(message_id).results:
            self._buffered_bytes -= total_value_bytes(results)

    def on_timer(self) -> None:
        """End overdue batches as ``UNKNOWN``.

        A partitioned node's groups may have new leaders long before its connection closes.
        """
        if self._serving:
            self._send_notices()
        if not self._sent:
            return
        timeout_s = 0.0 if buggify("reply not awaited") else REPLY_TIMEOUT_S + self._peers.slack_s
        cutoff = self._runtime.now() - timeout_s
        self._redirect_reads(cutoff)
        overdue = [
            (message_id, sent.batch)
            for message_id, sent in self._sent.items()
            if sent.progress_at <= cutoff
        ]
        waiting = []
        for message_id, batch in overdue:
            if batch.finished:
                self._remove_pending(message_id)
            else:
                waiting.append((message_id, batch))
        # A node that still sends data is only slow. Avoiding a slow leader would fail all requests.
        late = {batch.sent_to for _, batch in waiting if batch.kind not in _SLOW_KINDS}
        self._leaders.on_unresponsive({x for x in late if self._peers.silence_s(x) >= timeout_s})
        for message_id, batch in waiting:
            # A write's reply may be too large for a receipt, so wait while its sender leads.
            is_repeatable = batch.idempotent or batch.maybe_applied
            is_lost = (
                self._leaders.has_alternative_to if is_repeatable else self._leaders.is_deposed
            )
            if is_lost(batch.sent_to, batch.group):
                self._remove_pending(message_id)
                batch.end_attempt(ProposalOutcome.UNKNOWN)

    def _redirect_reads(self, cutoff: float) -> None:
        """Send reads to the leader if they wait for a stalled read replica or a former leader.

        A replica that serves other batches has not stalled. The late one may wait for a lock.
        """
        for message_id, sent in list(self._sent.items()):
            batch = sent.batch
            node = sent.batch.sent_to
            group = sent.batch.group
            if batch.kind not in FOLLOWER_KINDS or not self._leaders.has_other_leader(node, group):
                continue
            if batch.to_read_replica:
                if max(sent.progress_at, self._read_at.get(group, cutoff)) > cutoff:
                    continue
                mark("read replica stalls")
                self._leaders.avoid_read_replica(node, group, AVOID_STALLED_S)
            self._remove_pending(message_id)
            batch.end_attempt(ProposalOutcome.UNKNOWN)

    def on_down(self, node: str) -> None:
        """End the batches sent to ``node`` as ``UNKNOWN``, and drop the replies to it."""
        self._queued_chunks.pop(node, None)
        self._fragments.pop(node, None)
        for message_id, sent in list(self._sent.items()):
            if sent.batch.sent_to == node:
                self._remove_pending(message_id)
                sent.batch.end_attempt(ProposalOutcome.UNKNOWN)

    # -- serving other nodes

    def on_forward(self, node: str, message: Forward) -> None:
        """Execute a forwarded batch, or reply with a leader hint."""
        chunks = self._reassemble(node, message.fragments).request if message.fragments else ()
        if not message.ops:
            message.ops = b"".join(chunks)
            chunks = ()
        try:
            ops = decode_commands(message.ops)
        except ValueError as error:
            raise WireError(f"invalid operations from {node!r}: {error}") from None
        origin = node, self._peers.incarnation_of(node), message.id
        staleness_ms = message.max_staleness_ms
        remaining_ms = message.remaining_ms
        deadline = self._runtime.now() + remaining_ms / 1000 if remaining_ms else 0.0
        batch = Batch(
            message.group,
            message.kind,
            partial(self._send_reply, *origin),
            deadline,
            extensible_until=deadline + message.extension_ms / 1000
            if message.extension_ms
            else 0.0,
            ops=ops,
            size=sum(map(len, chunks), len(message.ops)),
            arc=message.arc,
            pipelines=message.pipelines,
            max_staleness_s=None if staleness_ms < 0 else staleness_ms / 1000,
            target=message.target,
            needs_leader=not message.to_read_replica,
            ticket=message.ticket,
        )
        if (batch.pipelines or batch.kind in PIPELINED_KINDS) and (
            sum(batch.pipelines) != len(batch.ops) or min(batch.pipelines, default=0) < 1
        ):
            raise WireError(f"invalid pipeline lengths from {node!r}")
        if message.traceparents and self.trace is not None:
            self.trace(batch, message.traceparents)
        self._serving[batch] = origin
        if message.attempt is not None:
            batch.receipts = (WriteReceipt(message.attempt),)
            self._running.add(message.attempt)
        if chunks:
            Fiber(self._runtime.tick, partial(self._attach, batch, chunks)).start()
        else:
            self._execute(batch)

    def _attach(self, batch: Batch, chunks: Sequence[bytes]) -> None:
        """Complete the last operation of ``batch`` over several ticks, and execute the batch."""
        try:
            *others, last = batch.ops
            batch.ops = CommandBatch([*others, packing.attach(last, chunks)])
        except ValueError:
            self._runtime.call_soon(batch.end_attempt, ProposalOutcome.NOT_APPLIED)
        else:
            self._runtime.call_soon(self._execute, batch)

    @handles(Resolve)
    def on_resolve(self, node: str, message: Resolve) -> None:
        on_end = partial(self._send_reply, node, self._peers.incarnation_of(node), message.id)
        self.resolve(Batch(message.group, BatchKind.WRITE, on_end), message.attempt, message.count)

    def resolve(self, batch: Batch, attempt: Attempt, count: int) -> None:
        """End ``batch`` with the results of ``attempt``, if the local replica has them."""
        replica = self._replicas.get(batch.group)
        if replica is None or attempt in self._running or not replica.receipts.is_final(attempt):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        else:
            batch.end_attempt(ProposalOutcome.APPLIED, replica.receipts.resolve(attempt, count))

    def is_in_progress(self, batch: Batch) -> bool:
        """Return whether the local ``batch`` is waiting for a large command or for memory."""
        if self._memory.is_waiting(batch):
            return True
        replica = self._replicas.get(batch.group)
        return batch.working or (replica is not None and (replica.busy or batch in replica.delayed))

    def _send_notices(self) -> None:
        """Extend the batches that a large command delays, and notify their senders."""
        now = self._runtime.now()
        if now - self._noticed_at < NOTICE_INTERVAL_S:
            return
        self._noticed_at = now
        notices: dict[str, list[int]] = {}
        for batch, (node, incarnation, message_id) in [*self._serving.items()]:
            if batch.is_canceled(now) or self._peers.incarnation_of(node) != incarnation:
                del self._serving[batch]
            elif self.is_in_progress(batch):
                batch.extend(now + self._timeout_s)
                notices.setdefault(node, []).append(message_id)
        for node, ids in notices.items():
            mark("forwarded batch waits for a large command to finish")
            self._peers.send(node, payload(InProgress(ids)))

    def _execute(self, batch: Batch) -> None:
        replica = self._replicas.get(batch.group)
        if (
            replica is None
            or (batch.receipts and not batch.may_be_logged_in(replica.raft.log.term))
            or not (batch.needs_leader or self._leaders.reads_promptly(replica))
        ):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        elif batch.kind is not BatchKind.SEQUENCE:
            replica.submit(batch)
        else:
            replica.raft.confirm_read(partial(self._sequence_if_leader, batch))

    def _sequence_if_leader(self, batch: Batch, is_leader: bool) -> None:
        """Pass another node's transactions to the sequencer, or reject them if this node no longer
        leads group 0.

        A sender that has timed out or failed sends no ``Fence``. Without this check, a former
        leader that resumes after a pause would overwrite what the clients have written since.
        """
        if is_leader:
            self.to_sequencer(batch)
        else:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)

    def _send_reply(
        self,
        node: str,
        incarnation: int,
        message_id: int,
        batch: Batch,
        outcome: ProposalOutcome,
        results: Results,
    ) -> None:
        self._serving.pop(batch, None)
        for receipt in batch.receipts:
            self._running.discard(receipt.attempt)
        if self._peers.incarnation_of(node) != incarnation:
            mark("reply to a restarted node dropped")
            return  # the node has restarted and reuses message ids
        if (admitted := self._memory.admit(batch, results, self._execute)) is None:
            return
        results = admitted
        chunk_bytes = -1 if len(results) > 1 and buggify("reply in chunks") else MAX_CHUNK_BYTES
        if batch.kind is BatchKind.SCAN and results and self._peers.congested(node):
            chunk_bytes = 0  # the queue counts as client memory, unlike the send buffer
        if results.size > chunk_bytes and outcome is ProposalOutcome.UNKNOWN:
            results = Results()  # chunks imply ``APPLIED``, so the sender resolves the whole batch
        elif results.size > chunk_bytes:
            limit = (
                self._max_response_bytes
                if batch.kind in MUTATING_KINDS
                else self._max_buffered_bytes
            )
            limited = _limit_results(batch, results, limit)
            self._queue(node, _reply_in_chunks(message_id, limited, chunk_bytes))
            return
        reply = ForwardReply(message_id, outcome.value, results.encode())
        if batch.group < self._topology.groups:  # the sender may have learned of a split first
            self._add_hints(reply, node, batch.group, outcome is not ProposalOutcome.APPLIED)
        self._peers.send(node, payload(reply))

    def _add_hints(self, reply: ForwardReply, node: str, group: int, rejected: bool) -> None:
        topology = self._topology
        leader = self._topology.leaders[group]
        if leader == topology.node and (rejected or node not in topology.placement[group]):
            reply.position = self._leaders.position_of(group)
        if rejected:
            reply.leader = leader or ""
            reply.no_leader_expected = self._leaders.no_leader_expected(group)

    def _queue(self, node: str, messages: Iterator[Forward | ForwardReply | Fragment]) -> None:
        self._queued_chunks.setdefault(node, deque()).append(messages)
        self._start_sending(node)

    def _start_sending(self, node: str) -> None:
        if node not in self._sending:
            self._sending.add(node)
            self._send_next_chunk(node)

    def _send_next_chunk(self, node: str) -> None:
        """Send one queued message per tick, until none is left or ``node`` is congested."""
        chunks = self._queued_chunks.get(node)
        if not chunks or self._peers.congested(node):
            self._sending.discard(node)
            return
        message = next(chunks[0], None)
        if message is None:
            chunks.popleft()
        else:
            self._peers.send(node, payload(message))
        self._runtime.call_soon(self._send_next_chunk, node)

    @handles(NodeEvent.CONGESTION)
    def on_congested(self, node: str, congested: bool) -> None:
        """Resume sending to ``node`` once its send buffer has drained."""
        if not congested:
            self._start_sending(node)


def _only_reads(op: object) -> bool:
    if type(op) is Prepare:
        return _only_reads(op.part)
    if type(op) is Atomic:
        return not op.max_reply_bytes and all(spec_of(part).reads for part in op.ops)
    return isinstance(op, Read) or spec_of(op).reads


def _limit_results(batch: Batch, results: Results, limit: int) -> Sequence[Result]:
    """Return ``results``, with read results beyond ``limit`` bytes in total replaced with errors.

    A conditional ``Set`` that failed counts as a read. The result of any other write is never
    dropped, because it may hold the only copy of a removed value, as with ``LPOP``.
    """
    if results.size <= limit:
        return results
    limited = [*results]
    indexes = [
        index
        for index, (op, result) in enumerate(zip(batch.ops, limited, strict=False))
        if _only_reads(op) or (type(op) is Set and result.status is Status.PRECONDITION_FAILED)
    ]
    for index, result in zip(
        indexes, trim_results([limited[x] for x in indexes], limit), strict=True
    ):
        limited[index] = result
    return limited


def _reply_in_chunks(
    message_id: int, results: Sequence[Result], max_bytes: int
) -> Iterator[ForwardReply | Fragment]:
    """Yield the messages that carry ``results``."""
    for chunk in packing.in_chunks(results, lambda each: total_value_bytes((each,)), max_bytes):
        reply = ForwardReply(message_id, ProposalOutcome.APPLIED.value, b"")
        if total_value_bytes(chunk) > _MIN_FRAGMENTS * FRAGMENT_BYTES:
            if len(chunk) == 1 and chunk[0].value and not chunk[0].parts:
                fragments = _split(chunk[0].value)  # decoding would copy it in one step
                reply.results = Results([replace(chunk[0], value=None)]).encode()
            else:
                fragments = packing.encode_results(chunk, FRAGMENT_BYTES)
            for fragment in _numbered(fragments, message_id):
                yield fragment
                reply.fragments += 1
        else:
            reply.results = Results(chunk).encode()
        yield reply


def _split(data: bytes) -> Iterator[bytes]:
    return (data[start : start + FRAGMENT_BYTES] for start in range(0, len(data), FRAGMENT_BYTES))


def _numbered(fragments: Iterator[bytes], reply_to: int) -> Iterator[Fragment]:
    for index, data in enumerate(fragments):
        mark("large message sent in fragments")
        yield Fragment(index, data, reply_to)
