"""InstallSnapshot, for followers that need compacted entries (Raft section 7).

A snapshot is taken on demand and sent in chunks, with a limit on unacknowledged bytes. The follower
installs it only if it is newer than the follower's committed state, or if the follower has stopped
applying entries and needs repair (see ``fail_stop``).

Encoding and decoding are background work. The follower acknowledges a chunk when it is decoded and
the disk is ready for it, so the encoded snapshot is never in memory as a whole.

A follower that is short of memory discards its old state first. It keeps its log and still counts
toward quorums, so a committed index alone does not show that a majority has a state. The leader
therefore permits the discard only if a majority of the other replicas has one.

Taking or decoding a snapshot does not modify the replica, so an error in either step only aborts
the attempt.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import closing
from functools import partial
from typing import Final

import structlog
from msgspec.structs import astuple

from raftcache.raft import messages as wire
from raftcache.raft.interfaces import SnapshotReader
from raftcache.raft.log.log import free_step
from raftcache.raft.log.log_entries import SnapshotHeader
from raftcache.raft.repair.recovery import SKIPPED_TERMS
from raftcache.raft.replication.replication import check_commands, check_configuration
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.fatal import aborts_on_error
lazy from raftcache.raft.group import RaftGroup

RETRY_S: Final = 0.5
"""Delay before the next transfer after a failed or aborted one."""
_NEVER: Final = -1e18

_logger = structlog.get_logger()


class _Outgoing:
    """A snapshot being sent to one follower."""

    def __init__(self, header: SnapshotHeader, chunks: Iterator[bytes], generation: int) -> None:
        self.index, self.term, self.prev_term, self.command, self.configuration = astuple(header)
        self.chunks = chunks
        self.generation = generation
        self.sent = 0
        self.acknowledged = 0
        self.finished = False


class _Incoming:
    """A snapshot being received from ``leader``.

    Attributes:
        first: First message of the transfer.
        undecoded: Messages that have yet to be decoded.
        chunks: Decoded messages that have yet to be written to disk, if the node has one.
        arrived: Future that completes when there is another chunk or the transfer has ended.
        installing: Whether the last chunk has been decoded.
        may_discard: Whether the latest chunk permits this replica to discard its old state.
    """

    def __init__(self, leader: str, first: wire.SnapshotChunk, reader: SnapshotReader) -> None:
        self.leader = leader
        self.first = first
        self.reader = reader
        self.undecoded: deque[wire.SnapshotChunk] = deque()
        self.chunks: deque[wire.SnapshotChunk] = deque()
        self.arrived: asyncio.Future[None] | None = None
        self.received = 0
        self.installing = False
        self.may_discard = first.may_discard

    def wake(self) -> None:
        """Resume the task that writes the chunks to disk, if it is waiting."""
        if self.arrived is not None and not self.arrived.done():
            self.arrived.set_result(None)


class SnapshotTransfer:
    """Snapshot sender and receiver of one replica."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._id = group.id
        self._log = group.log
        self._replication = group.replication
        self._machine = group.machine
        self._runtime = group.runtime
        self._options = group.options
        self._send = group.network.send
        self._outgoing: dict[str, _Outgoing] = {}
        self._incoming: _Incoming | None = None
        self._aborted_at = _NEVER
        self._resume_at = _NEVER
        """Monotonic time before which no outgoing transfer starts."""
        self.sent = 0
        self.received = 0
        self.storing = 0
        """Number of snapshots of this replica's own state that are being written to disk."""
        self.progress_bytes = 0
        """Bytes read from this replica's snapshots since the node last reset this counter."""
        self.peak_bytes = 0
        """Peak state size since the last snapshot to disk began. Set by the memory reserve."""

    @property
    def active(self) -> bool:
        return bool(self._outgoing or self._incoming or self.storing)

    @property
    def pinned_index(self) -> int | None:
        """Index of the oldest snapshot being sent. The log must retain later entries."""
        return min((out.index for out in self._outgoing.values()), default=None)

    @property
    def installing(self) -> bool:
        """Whether a fully received snapshot is being decoded and installed."""
        return self._incoming is not None and self._incoming.installing

    def sent_bytes(self, node: str) -> int | None:
        """Return the snapshot bytes that ``node`` has acknowledged, if it is receiving one."""
        out = self._outgoing.get(node)
        return None if out is None else out.acknowledged

    def _header(self) -> SnapshotHeader | None:
        """Return the header for a snapshot of the current state, or None if none is possible."""
        index = self._group.applied_index
        log = self._log
        entry = log.entry_at(index)
        previous_term = log.term_at(index - 1)
        if entry is None or previous_term is None or not self._group.fail_stop.may_snapshot:
            return None
        configuration = log.configurations.committed.encode()
        return SnapshotHeader(index, entry[2], previous_term, entry[0], configuration)

    def take(self) -> Iterator[bytes] | None:
        """Return the chunks of a new snapshot, or log the error and return None."""
        try:
            return self._machine.snapshot()
        except Exception:
            _logger.exception("failed to take snapshot", group=self._id)
            return None

    # -- sending

    def start(self, node: str) -> None:
        """Start sending a snapshot of the current state to ``node``."""
        mark("snapshot transfer requested")
        if node in self._outgoing:
            return
        header = self._header() if self._runtime.now() >= self._resume_at else None
        if header is None or buggify("no snapshot yet") or (chunks := self.take()) is None:
            self._replication.on_snapshot_ended(node)  # retried shortly
            return
        self.sent += 1
        self._group.followers[node].position = header.index
        self._outgoing[node] = _Outgoing(header, chunks, self._group.gate.generation)
        _logger.info("snapshot transfer started", group=self._id, peer=node, index=header.index)
        self._runtime.background.run(self._pump)

    def _pump(self) -> bool:
        """Send a chunk to each follower whose window is open. Return whether there was one."""
        window = self._options.snapshot_window_bytes
        sent = False
        for node, out in [*self._outgoing.items()]:
            if not out.finished and out.sent - out.acknowledged < window:
                self._send_chunk(node, out)
                sent = True
        return sent

    def _send_chunk(self, node: str, out: _Outgoing) -> None:
        try:
            chunk = next(out.chunks, None)
        except Exception:
            _logger.exception("failed to take snapshot", group=self._id)
            self.stop(node)
            return
        out.finished = chunk is None
        message = wire.SnapshotChunk(
            self._id,
            self._log.term,
            out.index,
            out.term,
            out.prev_term,
            out.command if out.sent == 0 else b"",
            out.sent,
            chunk or b"",
            out.finished,
            out.configuration if out.sent == 0 else b"",
            self._may_discard(node, out.index),
            out.generation,
            self._runtime.background.urgent,
        )
        out.sent += len(message.data)
        self.progress_bytes += len(message.data)
        self._send(node, message)

    def _may_discard(self, node: str, index: int) -> bool:
        """Return whether the follower ``node`` may discard its state to receive the snapshot at
        ``index``.

        This requires that a majority of the voters, not counting ``node``, has a usable state.

        In in-memory mode, each of them must have acknowledged ``index``. Such a voter can discard
        its state only for a later snapshot, which again needs a majority, so a majority always
        remains.

        With a data directory, a restart rebuilds a discarded state, so only availability is at
        risk. An unreachable voter then counts unless it had stopped applying entries.
        """
        group = self._group
        on_disk = self._log.on_disk
        with_state = sum(
            each.stop is None if on_disk else each.healthy and each.match >= index
            for each in group.followers.voters
            if each.node != node
        )
        return with_state + group.is_voter >= group.majority

    def on_reply(self, node: str, message: wire.SnapshotReply) -> None:
        out = self._outgoing.get(node)
        if message.term != self._log.term or not self._group.is_leader:
            return
        self._replication.record_reply(node)
        if out is None or out.index != message.index:
            return
        if message.done:
            if message.offset == out.sent:
                # The snapshot is installed. The acknowledgment may still be waiting for the
                # follower's disk.
                self._replication.on_snapshot_installed(node, out.index)
            self.stop(node)
        else:
            out.acknowledged = max(out.acknowledged, message.offset)
            self._runtime.background.run(self._pump)

    def stop(self, node: str) -> None:
        """End the transfer to ``node``, whether it succeeded or failed."""
        if self._outgoing.pop(node, None) is not None:
            self._replication.on_snapshot_ended(node)

    def abort_slow(self) -> None:
        """Abort the transfers that retain memory.

        A snapshot of the current state retains nothing, and later entries may need its receiver in
        order to commit.
        """
        for node, out in [*self._outgoing.items()]:
            if out.index >= self._group.applied_index:
                continue
            mark("slow snapshot transfer aborted")
            self._resume_at = self._runtime.now() + RETRY_S
            _logger.warning(
                "snapshot transfer aborted: write rate exceeds transfer rate",
                group=self._id,
                peer=node,
            )
            self.stop(node)

    async def store(self) -> None:
        """Write a snapshot of the current state to disk and compact the log."""
        header = self._header()
        if self._group.closed:
            return
        if not self._group.gate.may_compact(self._group.gate.generation):
            mark("split: parent retains its log")
            return
        if header is None:
            self._log.compact(0)
            return
        # An open snapshot retains all overwritten values. Close it explicitly, because an
        # exception's traceback would keep it alive.
        self.storing += 1
        self.peak_bytes = 0
        try:
            with closing(self._counted(self._machine.snapshot())) as chunks:
                if await self._log.store_snapshot(header, chunks):
                    self._log.compact(header.index)
        finally:
            self.storing -= 1

    def _counted(self, chunks: Iterator[bytes]) -> Generator[bytes]:
        for chunk in chunks:
            self.progress_bytes += len(chunk)
            yield chunk

    def stop_all(self) -> None:
        for node in list(self._outgoing):
            self.stop(node)

    def close(self) -> None:
        self.stop_all()
        self._set_incoming(None)

    def keep_alive(self) -> None:
        """Send an empty chunk as a heartbeat to every follower that receives a snapshot.

        A recovering follower ignores chunks. This detects that, and retransmits the final chunk.
        """
        term = self._log.term
        for node, out in self._outgoing.items():
            fields = self._id, term, out.index, out.term, out.prev_term, b"", out.sent
            self._send(node, wire.SnapshotChunk(*fields, b"", out.finished))

    # -- receiving

    def on_chunk(self, node: str, message: wire.SnapshotChunk) -> None:
        """Receive a snapshot chunk, and install the snapshot once it is complete."""
        if message.term < self._log.term:
            self._send(node, wire.TermNotice(self._id, self._log.term))
            return
        if message.index <= self._group.commit_index:
            self._replication.check_covered(message.last_term, self._group.commit_index)
        self._group.election.reset_timer()
        self._replication.follow(node, message.term)
        if self._log.last_index > self._group.commit_index:
            mark("snapshot received while log has uncommitted entries")
        if self._is_redundant(message):
            mark("redundant snapshot ignored")
            self._replication.on_verified(node, message.term, message.index)
            self._reply(node, message, 0, done=True)
            self._set_incoming(None)
            return
        unexpected = message.offset and not self._expects(node, message)
        if not message.data and (not message.last or unexpected):
            self._on_keepalive(node, message)
            return
        if message.offset == 0 and not self.installing:
            check_commands([(message.command, message.last_term)])
            check_configuration(message.configuration)
            started = _Incoming(node, message, self._machine.snapshot_reader())
            self._set_incoming(started)
            if not self._group.gate.may_receive(message.generation):
                mark("split: parent's snapshot deferred")
                self._abort(started)
                return
            if self._log.on_disk:
                self._runtime.spawn(self._install(started), f"install snapshot {self._id}")
            if buggify("old state discarded"):
                self.discard_old_state()
        incoming = self._incoming
        if incoming is None or not self._expects(node, message):
            return
        if buggify("snapshot rejected"):
            self._abort(incoming)
            return
        incoming.received += len(message.data)
        incoming.may_discard = message.may_discard
        incoming.undecoded.append(message)
        if message.urgent:
            self._runtime.background.hurry()
        self._runtime.background.run(self._decode_next)

    def _decode_next(self) -> bool:
        incoming = self._incoming
        if incoming is None or incoming.installing or not incoming.undecoded:
            return False
        message = incoming.undecoded.popleft()
        try:
            incoming.reader.add(message.data)
        except Exception as error:
            self._reject(incoming, error)
            return False
        incoming.installing = message.last
        if self._log.on_disk:
            incoming.chunks.append(message)
            incoming.wake()
        elif message.last:
            self._runtime.spawn(self._install(incoming), f"install snapshot {self._id}")
        else:
            self._reply(incoming.leader, message, message.offset + len(message.data), done=False)
        return bool(incoming.undecoded)

    def _set_incoming(self, incoming: _Incoming | None) -> None:
        if self._incoming is not None:
            self._incoming.wake()
        self._incoming = incoming

    def discard_old_state(self) -> None:
        """Free the state that an incoming snapshot replaces, if permitted or already stopped."""
        incoming = self._incoming
        group = self._group
        if incoming is None or self._is_outdated(incoming):
            return
        # A replica that has applied nothing has no state to free.
        if (
            (incoming.may_discard or group.fail_stop.stop is not None)
            and group.applied_index > 1
            and not group.gate.empty
            and not (group.fail_stop.discarded or group.is_leader)
        ):
            group.fail_stop.discard_state()

    async def _arriving(self, incoming: _Incoming) -> AsyncGenerator[bytes]:
        """Yield and acknowledge unwritten chunks. Raises ``EOFError`` after an abort."""
        while incoming.chunks or not incoming.installing:
            if self._incoming is not incoming:
                raise EOFError
            if not incoming.chunks:
                incoming.arrived = self._runtime.future()
                await incoming.arrived
                continue
            chunk = incoming.chunks.popleft()
            if not incoming.installing:
                self._reply(incoming.leader, chunk, chunk.offset + len(chunk.data), done=False)
            yield chunk.data

    def drop_outdated(self) -> None:
        """Drop a partial snapshot if its term has ended or the replica has caught up."""
        incoming = self._incoming
        if incoming is None or incoming.installing:
            return
        if self._is_outdated(incoming):
            mark("partial snapshot dropped")
            self._set_incoming(None)

    def _is_outdated(self, incoming: _Incoming) -> bool:
        """Return whether the sender of ``incoming`` is deposed, or the snapshot is redundant."""
        return incoming.first.term < self._log.term or self._is_redundant(incoming.first)

    def _expects(self, node: str, message: wire.SnapshotChunk) -> bool:
        """Return whether ``message`` is the next chunk of the transfer in progress."""
        incoming = self._incoming
        return incoming is not None and (
            incoming.leader == node
            and incoming.first.term == message.term
            and incoming.first.index == message.index
            and incoming.received == message.offset
            and not incoming.installing
        )

    def _on_keepalive(self, node: str, message: wire.SnapshotChunk) -> None:
        """Reply to an empty chunk. If data is missing, end the transfer so that it restarts.

        The restart is postponed while this replica could not accept a new snapshot.
        """
        incoming = self._incoming
        in_progress = incoming is not None and (
            incoming.leader == node
            and incoming.first.term == message.term
            and incoming.first.index == message.index
            and incoming.received >= message.offset
        )
        busy = self.installing or self._runtime.now() - self._aborted_at <= RETRY_S
        missing = message.offset > 0 and not in_progress  # a keepalive can precede the first chunk
        self._reply(node, message, 0, done=missing and not busy)

    def _is_redundant(self, message: wire.SnapshotChunk) -> bool:
        """Return whether the log has the snapshot's last entry and no repair needs it."""
        return self._in_log(message) and not self._group.fail_stop.needs_snapshot(message.index)

    def _in_log(self, message: wire.SnapshotChunk) -> bool:
        committed = message.index <= self._group.commit_index
        return committed or self._log.term_at(message.index) == message.last_term

    async def _install(self, incoming: _Incoming) -> None:
        """Write a snapshot to disk while it arrives, if there is a disk, and then install it."""
        first = incoming.first
        chunks = self._arriving(incoming)
        header = SnapshotHeader(
            first.index, first.last_term, first.prev_term, first.command, first.configuration
        )
        stored = await self._log.store_snapshot(header, chunks)
        await self._decode_and_install(incoming, header, chunks, stored=stored)
        # A later transfer of the same snapshot may already have rewritten the file.
        if stored and (self._incoming is None or self._incoming.first.index != first.index):
            self._log.delete_unused_snapshot(first.index)

    async def _decode_and_install(
        self,
        incoming: _Incoming,
        header: SnapshotHeader,
        chunks: AsyncGenerator[bytes],
        *,
        stored: bool,
    ) -> None:
        first = incoming.first
        restored = None
        stored = stored and not buggify("snapshot dropped")
        try:
            if stored:
                async for _ in chunks:  # unread if the snapshot was already on disk
                    pass
                restored = await self._runtime.in_thread(incoming.reader.finish)
        except EOFError:
            return
        except Exception as error:
            self._reject(incoming, error)
            return
        finally:
            await chunks.aclose()
        if self._incoming is not incoming and not incoming.installing:
            return  # the transfer was replaced or aborted
        if not stored or self._incoming is not incoming or not self._may_install(first.term):
            self._abort(incoming)
            return
        self._replace_state(incoming, header, restored)

    def _may_install(self, term: int) -> bool:
        """Return whether a complete snapshot that was sent in ``term`` is still valid.

        It holds only committed entries, which every later leader has (Raft section 5.4.3), unless
        a forced recovery has skipped terms since.
        """
        return self._log.term - term < SKIPPED_TERMS // 2 and not self._group.is_leader

    @aborts_on_error
    def _replace_state(self, incoming: _Incoming, header: SnapshotHeader, restored: object) -> None:
        mark("snapshot about to replace the state")
        first = incoming.first
        self._incoming = None
        if not self._is_redundant(first):
            if self._group.applied_index < self._group.commit_index:
                mark("snapshot installed with committed entries unapplied")
            if not self._group.fail_stop.install(restored, first.index):
                self._abort(incoming)
                return
            self.received += 1
            if self._in_log(first):
                self._group.on_repaired(header)
            else:
                self._runtime.background.run(partial(free_step, self._log.entries))
                self._log.install(header)
                self._group.on_installed(first.index)
            size = incoming.received
            _logger.info("snapshot installed", group=self._id, index=first.index, bytes=size)
        if first.term == self._log.term:
            self._replication.on_verified(incoming.leader, first.term, first.index)
            self._reply(incoming.leader, first, incoming.received, done=True)
        else:
            mark("snapshot outlasted its sender's term")

    def _reject(self, incoming: _Incoming, reason: Exception) -> None:
        _logger.error("snapshot rejected", group=self._id, reason=str(reason) or repr(reason))
        self._abort(incoming)

    def _abort(self, incoming: _Incoming) -> None:
        """Discard an incoming snapshot, and have the leader start again after ``RETRY_S``."""
        mark("incoming snapshot discarded after failure")
        if self._incoming is incoming:
            self._set_incoming(None)
        self._aborted_at = self._runtime.now()
        self._runtime.call_later(
            RETRY_S, lambda: self._reply(incoming.leader, incoming.first, 0, done=True)
        )

    def _reply(self, node: str, message: wire.SnapshotChunk, offset: int, *, done: bool) -> None:
        term = self._log.term
        self._send(node, wire.SnapshotReply(self._id, term, message.index, offset, done))
