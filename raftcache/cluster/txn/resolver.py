"""Resolution of transactions whose results did not come back from another node's sequencer.

1. Each attempt to forward a batch has a ``Ticket``, with a stamp (see ``metadata.clock``).
2. A ``Prepare`` with forwarded transactions carries the range of their stamps and a manifest. A
   group that votes yes retains both with its results (see ``cache.engine.vote_receipts``).
3. If the reply is lost, the sender logs a ``Fence`` in every group, because a script may have used
   any of them. The group returns its receipts, and from then on votes no on stamps up to the fence.
4. A commit with all of its votes has been applied, and its receipts yield the results. The router
   resubmits the rest, once the groups that they can use and all voters of the commits have replied.

A transaction that was rejected or only read may leave no receipt. Repeating it is correct unless a
later one of its pipeline has committed, so that one's manifest includes the earlier result.

In a split, the receipts stay in the parent, and the child inherits the fence. A ``Fence`` goes to
arcs, so that it reveals any earlier split, and the resolution then restarts with the new map.

The outcome stays unknown if such a group is unavailable, has discarded a receipt with the same or a
higher stamp, or did not retain a large result. Safety does not depend on the clock (Liskov, Shrira
and Wroclawski, "Efficient at-most-once messages based on synchronized clocks", TOCS 1991). A fence
also rejects the older batches of other nodes, which the sequencer returns to their senders.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, Protocol

from raftcache.cache.command_batch import Results
from raftcache.cache.engine.shares import EXCLUDED
from raftcache.cache.engine.vote_receipts import VoteReceipt, decode_retained, decode_vote_receipts
from raftcache.cache.ops import TXN_BYTES, Atomic, Fence, Idempotent, Result, Status
from raftcache.cache.result_views import FenceResult
from raftcache.cluster.batches import Batch
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import Ticket
from raftcache.cluster.request_context import DEADLINE_TOLERANCE_S, EXPIRY_MARGIN_S, RequestContext
from raftcache.cluster.slots import UNSPLIT, SlotMap
from raftcache.cluster.topology import Topology
from raftcache.cluster.txn.coordinator import STEP_TIMEOUT_S, Transactions
from raftcache.cluster.txn.epochs import Member
from raftcache.cluster.txn.evaluator import final_result, possible_groups
from raftcache.cluster.txn.manifests import Manifest, decode_manifest
from raftcache.cluster.txn.slices import merge_results
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Cancellable

EXTENSION_INTERVAL_S: Final = 0.1
"""Interval at which the attempts adopt the deadline of a ``Fence`` that a slow command delays."""

_UNKNOWN: Final = Result(Status.UNKNOWN)
_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)
_LOCKED: Final = Result(Status.LOCKED)


class Clock(Protocol):
    """See ``metadata.clock.ClusterClock``."""

    known: bool

    def stamp_us(self) -> int: ...


class _Attempt:
    """A forwarded batch with an unknown outcome."""

    def __init__(self, batch: Batch, reported: Sequence[Result]) -> None:
        self.batch = batch
        self.ops: list[Any] = [*batch.ops]
        self.groups: set[int] = set()
        """The groups that may have voted on the transactions, or may still do so."""
        self.reported = [*reported] or [_UNKNOWN] * len(self.ops)
        self.timer: Cancellable | None = None
        self.found: dict[int, Result] = {}
        """The results in the receipts, by index in the batch."""

    def end(self, default: Result) -> None:
        """Deliver the results, with ``default`` for those that are neither reported nor found."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        if self.batch.finished:
            return
        results = []
        for index, abandoned in enumerate(self.batch.abandoned_flags()):
            result = self.reported[index]
            if result.status is Status.UNKNOWN:
                result = self.found.get(index, default)
            results.append(_UNAVAILABLE if abandoned and result == _LOCKED else result)
        self.batch.end_attempt(ProposalOutcome.APPLIED, Results(results))


class Resolver:
    """Issues a node's tickets, and resolves its forwarded transactions."""

    def __init__(self, transactions: Transactions, clock: Clock) -> None:
        self._runtime = transactions.runtime
        self._router = transactions.router
        self._topology = transactions.topology
        self._clock = clock
        self._sender = self._runtime.random.getrandbits(63)
        self._last_stamp = 0
        self._split_stamp = 0
        """The last stamp that was issued under an older slot map."""
        self._waiting: dict[Ticket, _Attempt] = {}
        """The attempts that will share the next ``Fence``."""

    @handles(NodeEvent.SLOTS)
    def on_slots(self, _previous: SlotMap) -> None:
        self._split_stamp = self._last_stamp

    def new_ticket(self) -> Ticket | None:
        """Return a ticket, or None while the cluster time is unknown."""
        if not self._clock.known:
            return None
        self._last_stamp = max(self._last_stamp + 1, self._clock.stamp_us())
        return Ticket(self._last_stamp, self._sender)

    def resolve(self, batch: Batch, reported: Sequence[Result]) -> None:
        """End the attempt of ``batch`` as ``APPLIED``, with ``LOCKED`` for what was not applied.

        ``reported`` is empty unless the sequencer has replied with some results ``UNKNOWN``.
        """
        assert batch.ticket is not None
        batch.mark_in_flight()
        attempt = _Attempt(batch, reported)
        self._enqueue(batch.ticket, attempt)
        if reported:
            self._end_at_deadline(attempt)

    def _enqueue(self, ticket: Ticket, attempt: _Attempt) -> None:
        if not self._waiting:
            self._runtime.call_soon(self._send_fence)
        self._waiting[ticket] = attempt

    def _end_at_deadline(self, attempt: _Attempt) -> None:
        """Preempt the router's timeout, which would lose the reported results."""
        delay_s = attempt.batch.deadline - DEADLINE_TOLERANCE_S - self._runtime.now()
        attempt.timer = self._runtime.call_later(max(delay_s, 0.0), attempt.end, _UNKNOWN)

    def _send_fence(self) -> None:
        attempts, self._waiting = self._waiting, {}
        stamps = [ticket.stamp for ticket in attempts]
        fence = Fence(min(stamps), max(stamps))
        latest = max(each.batch.deadline for each in attempts.values())
        deadline = max(latest, self._runtime.now() + STEP_TIMEOUT_S)
        slots = self._topology.slots
        for ticket, attempt in attempts.items():
            attempt.groups = {group for op in attempt.ops for group in possible_groups(op, slots)}
            if ticket.stamp <= self._split_stamp:
                attempt.groups = {*range(slots.groups)}
        resolution = _Resolution(attempts, self._topology, self._runtime.now, self._enqueue)
        context = RequestContext(deadline, extensible=True)
        for group, arc in enumerate(slots.arcs):
            self._router.submit(context, (fence,), partial(resolution.on_reply, group), arc=arc)
        self._extend(attempts, context, deadline)

    def _extend(
        self, attempts: dict[Ticket, _Attempt], context: RequestContext, initial: float
    ) -> None:
        """Extend the unresolved ``attempts`` for as long as a large command delays their fence."""
        for attempt in attempts.values() if context.deadline > initial else ():
            attempt.batch.extend(context.deadline)
            if attempt.timer is not None:
                attempt.timer.cancel()
                self._end_at_deadline(attempt)
        if attempts:
            self._runtime.call_later(EXTENSION_INTERVAL_S, self._extend, attempts, context, initial)


class _Resolution:
    """The replies to one ``Fence``. An attempt waits only for the groups that it depends on."""

    def __init__(
        self,
        attempts: dict[Ticket, _Attempt],
        topology: Topology,
        now: Callable[[], float],
        restart: Callable[[Ticket, _Attempt], None],
    ) -> None:
        self._attempts = attempts
        self._slots = topology.slots
        self._now = now
        self._topology = topology
        self._restart = restart
        self._replies: dict[int, Result] = {}
        self._commits: dict[bytes, list[tuple[VoteReceipt, Manifest]]] = defaultdict(list)
        self._voters: set[int] = set()
        """The groups that vote on any of ``_commits``."""

    def on_reply(self, group: int, results: Sequence[Result]) -> None:
        reply = self._replies[group] = results[0]
        if reply.status is Status.OK:
            for receipt in decode_vote_receipts(FenceResult(reply).receipts):
                manifest = decode_manifest(receipt.manifest)
                self._voters.update(manifest.groups)
                votes = self._commits[receipt.txn[:TXN_BYTES]]
                votes.append((receipt, manifest))
                self._collect(*zip(*votes, strict=True))
        self._topology.advance_slots(max(self._voters, default=0) + 1)
        for ticket, attempt in [*self._attempts.items()]:
            if self._topology.slots is not self._slots:
                mark("resolution of transactions restarted after a split")
                self._restart(ticket, self._attempts.pop(ticket))
            elif (default := self._default_result(ticket, attempt)) is not None:
                if _UNKNOWN in attempt.found.values():
                    mark("transaction reply too large for its receipt")
                self._attempts.pop(ticket).end(default)

    def _default_result(self, ticket: Ticket, attempt: _Attempt) -> Result | None:
        """Return the result of the transactions without a receipt, or None to await more groups."""
        if len(attempt.found) == len(attempt.ops):
            return _UNKNOWN  # there are none
        groups = attempt.groups | self._voters
        if max(attempt.found, default=-1) >= len(attempt.found):
            # An earlier result is missing. A transaction that used no key may have recorded it.
            groups = {*range(self._slots.groups)}
        if not groups <= self._replies.keys():
            return None
        replies = [self._replies[group] for group in groups]
        if any(reply.status is not Status.OK for reply in replies):
            return _UNKNOWN
        if any(ticket.stamp <= FenceResult(reply).horizon for reply in replies):
            mark("transaction receipts discarded")
            return _UNKNOWN
        # A retry needs time to commit before the margin begins, or its outcome would be unknown.
        may_retry = attempt.batch.deadline - self._now() > 2 * EXPIRY_MARGIN_S
        return _LOCKED if may_retry else _UNAVAILABLE

    def _collect(self, receipts: Sequence[VoteReceipt], manifests: Sequence[Manifest]) -> None:
        """Add the results of one commit to the attempts, if all of its votes were yes."""
        attempts = self._attempts
        head = max(manifests, key=lambda each: each.votes)
        if len(receipts) != head.votes:
            return
        if not any(run.ticket in attempts for run in head.runs):
            return
        mark("results of forwarded transactions recovered from receipts")
        parts = decode_retained(head.evaluated) if head.evaluated else _merge(receipts, manifests)
        earlier = iter(decode_retained(head.earlier))
        for run in head.runs:
            results = [*islice(earlier, run.earlier)]
            if (attempt := attempts.get(run.ticket)) is not None:
                ops = attempt.ops[run.index : run.index + run.count]
                results += self._results(head, ops, iter(parts[run.start :]))
                attempt.found.update(enumerate(results, run.index - run.earlier))

    def _results(self, head: Manifest, ops: list[Any], parts: Iterator[Result]) -> Iterator[Result]:
        """Yield the results that the sequencer would have returned for a run."""
        if head.evaluated:  # an evaluation may have ended before the end of the run
            yield from map(final_result, ops, parts)
            return
        for op in ops:
            if head.is_epoch:
                member = Member(op, UNSPLIT)  # it may no longer qualify for an epoch
                own = tuple(islice(parts, len(member.parts or ())))
                result = member.result(own)
                if result is EXCLUDED:  # it is the only transaction of its run
                    return
            else:
                own = tuple(parts)
                is_transaction = isinstance(op, Atomic | Idempotent)
                result = Result(Status.OK, parts=own) if is_transaction else own[0]
            yield _UNKNOWN if _UNKNOWN in own else result


def _merge(receipts: Sequence[VoteReceipt], manifests: Sequence[Manifest]) -> Sequence[Result]:
    """Return the result of each operation of a commit."""
    indexes = [each.indexes for each in manifests]
    votes = [Result(Status.OK, parts=decode_retained(each.parts)) for each in receipts]
    results: list[Result] = []
    for _ in merge_results(len(set().union(*indexes)), indexes, votes, results):
        pass
    return results
