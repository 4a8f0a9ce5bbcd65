"""The group leaders' side of the backup protocol (see ``coordinator``).

For each backup, a leader briefly pauses writes and *freezes* its group's state: it takes a
copy-on-write view, as for a Raft snapshot. Nothing is copied, and overwritten values stay in memory
until the backup has read them. No backup step is written to the Raft log. Both the pause and an
unused frozen state time out on the leader, so a failed coordinator cannot block writes or hold
memory indefinitely.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from typing import Final

import structlog

from raftcache.cache.engine.records import StoredKey, pages
from raftcache.cache.keyspace.table import Entry, rows_in
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import BackupReply, BackupRequest, BackupStep, YesVote
from raftcache.cluster.replica.replica import Replica
from raftcache.config.limits import Limits
from raftcache.native import core
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Runtime

POLL_INTERVAL_S: Final = 0.001
"""Polling interval while a paused leader applies the rest of its log."""

ReplyCallback = Callable[[BackupReply], None]

_log = structlog.get_logger()


class FrozenGroup:
    """A point-in-time view of a group's keys for a backup."""

    def __init__(self, replica: Replica) -> None:
        machine = replica.machine
        log = replica.raft.log
        self.position = log.term, log.last_index
        self._rows = chain(*(_rows_to_keep(table.freeze()) for table in machine.cache.tables))
        self._time_ms = machine.time_ms
        self._clock_origin_ms = replica.proposer.clock_origin_ms
        self._prepared = dict(machine.participant.prepared)
        self._pages: Iterator[bytes] = iter(())
        self._number = -1
        self._page: bytes | None = None
        """The last page returned, kept for retries."""

    @property
    def votes(self) -> list[YesVote]:
        """The group's yes votes on cross-group transactions."""
        return [
            YesVote(vote, () if each.committed else each.groups, each.rejected)
            for vote, each in self._prepared.items()
        ]

    def commit(self, votes: Container[bytes], rejected: Mapping[bytes, Collection[int]]) -> None:
        """Include the writes of the prepared transactions in ``votes``, and omit the others."""
        committed = (
            each.without(rejected.get(vote, ()))
            for vote, each in self._prepared.items()
            if vote in votes
        )
        changes = {key: entry for each in committed for key, entry in each.changes}
        self._pages = pages(_iter_keys(self._rows, changes, self._time_ms, self._clock_origin_ms))
        self._prepared = {}

    def page(self, number: int) -> bytes | None:
        """Return a page, or None past the end. Raises ``LookupError`` if it is out of order."""
        if number == self._number + 1:
            self._page = next(self._pages, None)
            self._number = number
        elif number != self._number:
            raise LookupError(f"page requested out of order: the next page is {self._number + 1}")
        return self._page


def _rows_to_keep(frozen: core.Frozen) -> Iterator[tuple[bytes, Entry | None]]:
    """Yield the rows, with None for condemned entries, with which the backup would not fit."""
    rows = rows_in(frozen)
    yield from islice(rows, frozen.unclassified)
    yield from ((key, None) for key, _ in islice(rows, frozen.condemned))
    yield from rows


def _iter_keys(
    rows: Iterable[tuple[bytes, Entry | None]],
    changes: Mapping[bytes, Entry | None],
    time_ms: int,
    clock_origin_ms: int,
) -> Iterator[StoredKey | None]:
    """Yield ``rows`` overlaid with ``changes``, with None for each entry that is skipped.

    As a method, it would form a reference cycle that keeps the table in copy-on-write mode.
    """
    unchanged = ((key, None if key in changes else entry) for key, entry in rows)
    for key, entry in chain(unchanged, changes.items()):
        if entry is None or 0 < entry.deadline <= time_ms:
            yield None
        else:
            value, _, deadline, flags, date, _ = entry
            yield key, value, deadline and (date or deadline + clock_origin_ms), flags


class BackupState:
    """This node's state for one backup."""

    def __init__(self) -> None:
        self.expires_at = 0.0
        """Monotonic time at which this node discards the backup unless it is accessed again."""
        self.paused: dict[int, Replica] = {}
        self.frozen: dict[int, FrozenGroup] = {}

    def resume(self, group: int) -> None:
        """Resume writes to ``group`` if this backup still pauses them."""
        if (replica := self.paused.pop(group, None)) is not None:
            replica.proposer.resume()


class FrozenGroups:
    """The frozen groups that a node holds, for all backups in progress."""

    def __init__(
        self, runtime: Runtime, name: str, replicas: Mapping[int, Replica], limits: Limits
    ) -> None:
        self._runtime = runtime
        self._name = name
        self._replicas = replicas
        self._limits = limits
        self.held: dict[str, BackupState] = {}
        self._aborted = ""
        """ID of the most recent backup that was aborted for lack of memory (see ``abort_all``)."""

    def on_request(self, request: BackupRequest, respond: ReplyCallback) -> None:
        """Perform one step, and call ``respond`` once unless it is ``RENEW`` or ``DROP``."""
        held = self.held.get(request.backup)
        if held is not None:
            held.expires_at = self._runtime.now() + self._limits.backup_timeout
        if request.step is BackupStep.DROP:
            self._drop(request.backup)
        elif request.step in (BackupStep.PROBE, BackupStep.FREEZE):
            self._begin(request, respond)
        elif request.step is BackupStep.RENEW:
            pass
        elif held is None or request.group not in held.frozen:
            reason = f"{self._name} no longer has this backup of group {request.group}"
            if request.backup == self._aborted:
                reason += (
                    ": the values that clients overwrote since it began exceed the memory"
                    " reserved for them; read the backup faster, or retry when there are fewer"
                    " writes"
                )
            respond(BackupReply(request.id, reason))
        elif request.step is BackupStep.CONFIRM:
            self._confirm(held, request, respond)
        else:
            frozen = held.frozen[request.group]
            self._runtime.background.run(partial(self._read_page, frozen, request, respond))

    def _read_page(
        self, frozen: FrozenGroup, request: BackupRequest, respond: ReplyCallback
    ) -> None:
        try:
            page = frozen.page(request.page)
        except LookupError as error:
            respond(BackupReply(request.id, str(error)))
        else:
            if page is not None and request.group in self._replicas:
                self._replicas[request.group].raft.snapshots.progress_bytes += len(page)
            respond(BackupReply(request.id, page=page))

    def _begin(self, request: BackupRequest, respond: ReplyCallback) -> None:
        replica = self._replicas.get(request.group)
        limit = self._limits.max_backups
        if replica is None or not replica.raft.leader_ready:
            respond(self._not_leader_reply(request))
        elif request.backup not in self.held and len(self.held) >= limit:
            respond(
                BackupReply(
                    request.id,
                    f"{self._name} already has {limit} backups in progress (max_backups)",
                )
            )
        elif request.step is BackupStep.PROBE:
            replica.raft.confirm_read(
                partial(self._on_leadership_checked, replica, None, request, respond)
            )
        elif buggify("backup pauses a group after others resumed"):
            self._runtime.call_later(2 * request.pause_ms / 1000, self._begin, request, respond)
        else:
            held = self.held.setdefault(request.backup, BackupState())
            held.expires_at = self._runtime.now() + self._limits.backup_timeout
            if request.group not in held.paused:
                replica.proposer.pause()
                held.paused[request.group] = replica
            self._runtime.call_later(request.pause_ms / 1000, held.resume, request.group)
            self._freeze(held, request, respond)

    def _freeze(self, held: BackupState, request: BackupRequest, respond: ReplyCallback) -> None:
        """Freeze a paused group once its entire log is applied."""
        mark("group paused for backup")
        replica = held.paused.get(request.group)
        if replica is None:
            respond(
                BackupReply(
                    request.id,
                    f"group {request.group} did not commit its pending writes before the backup's"
                    " write pause expired",
                )
            )
        elif not replica.raft.leader_ready:
            respond(self._not_leader_reply(request))
        elif replica.raft.applied_index < replica.raft.log.last_index:
            self._runtime.call_later(POLL_INTERVAL_S, self._freeze, held, request, respond)
        else:
            frozen = held.frozen[request.group] = FrozenGroup(replica)
            cache = replica.machine.cache
            reply = BackupReply(
                request.id,
                votes=frozen.votes,
                keys=len(cache),
                version=cache.table.version,
                users=cache.users,
                arc=replica.arc,
            )
            respond(reply)

    def _confirm(self, held: BackupState, request: BackupRequest, respond: ReplyCallback) -> None:
        """Resume writes, and confirm that the log has not grown and that this node still leads.

        Only the reply waits for a quorum to confirm the leadership.
        """
        mark("backup about to be confirmed")
        frozen = held.frozen[request.group]
        replica = self._replicas.get(request.group)
        if replica is None:
            respond(self._not_leader_reply(request))
        elif frozen.position != (replica.raft.log.term, replica.raft.log.last_index):
            mark("group changed while paused for backup")
            respond(
                BackupReply(
                    request.id, f"group {request.group} changed before all groups were frozen"
                )
            )
        else:
            frozen.commit({*request.committed}, request.rejected)
            term = frozen.position[0]
            replica.raft.confirm_read(
                partial(self._on_leadership_checked, replica, term, request, respond)
            )
        held.resume(request.group)

    def _on_leadership_checked(
        self,
        replica: Replica,
        term: int | None,
        request: BackupRequest,
        respond: ReplyCallback,
        is_leader: bool,
    ) -> None:
        is_leader = is_leader and term in (None, replica.raft.log.term)
        respond(BackupReply(request.id) if is_leader else self._not_leader_reply(request))

    def _not_leader_reply(self, request: BackupRequest) -> BackupReply:
        return BackupReply(request.id, f"{self._name} no longer leads group {request.group}")

    def _drop(self, backup: str) -> None:
        if (held := self.held.pop(backup, None)) is not None:
            for group in [*held.paused]:
                held.resume(group)
            held.frozen.clear()

    def abort_all(self) -> None:
        """Abort all backups, because the values that they retain use too much memory."""
        for backup in [*self.held]:
            mark("backup aborted for lack of memory")
            _log.warning("backup aborted: write rate exceeds backup rate", backup=backup)
            self._aborted = backup
            self._drop(backup)

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Drop the backups that have not been accessed within ``backup_timeout``."""
        for backup in [
            x for x, held in self.held.items() if held.expires_at <= self._runtime.now()
        ]:
            self._drop(backup)
