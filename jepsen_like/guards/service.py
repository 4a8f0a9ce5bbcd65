"""Guards of reads, leases, outcomes and eviction, and what PySyncObj or plain Raft does instead."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from jepsen_like.guards.catalogue import Guard
from raftcache.cache import Machine
from raftcache.cache.engine.transaction import Transaction
from raftcache.cache.keyspace.refresh_leases import RefreshLease, RefreshLeases
from raftcache.cache.keyspace.scan import KeyIndex
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import AnyTable, Entry
from raftcache.cluster.batches import Batch
from raftcache.cluster.metadata.clock import ClusterClock
from raftcache.cluster.replica.replica import Replica
from raftcache.raft import messages as wire
from raftcache.raft.clock import GroupClock
from raftcache.raft.election import Election
from raftcache.raft.follower_reads import FollowerReads
from raftcache.raft.group import RaftGroup
from raftcache.raft.proposals import Outcome, Proposals
from raftcache.raft.read_index import Confirmed, LeaderReads
from raftcache.server.resp.connection import Connection

_tell_leadership = RaftGroup._tell_leadership
_read = Machine.read


def _ask_nobody(self: LeaderReads, confirmed: Confirmed) -> None:
    confirmed(True)


def _join_the_last_round(self: LeaderReads, confirmed: Confirmed) -> None:
    if self._rounds:
        self._rounds[-1].waiting.append(confirmed)
    else:
        self._wait(confirmed)


def _answer_at_once(self: FollowerReads, node: str, message: wire.ReadIndex) -> None:
    index = self._group.applied_index if self._group.is_leader else 0
    self._replication.send_commit(node)
    self._send(node, wire.ReadIndexReply(self._group.id, message.id, index))


def _whatever_is_there(self: Proposals, index: int, term: int) -> Any:
    return self.pop(index, None)


def _fail_when_deposed(self: RaftGroup) -> None:
    _tell_leadership(self)
    if not self.is_leader:
        for index in list(self.proposals):
            self.proposals.pop(index).done(Outcome.NOT_APPLIED, None)


def _by_own_reading(self: GroupClock, term: int, reading_ms: int) -> None:
    now, reading = self._now(), float(reading_ms)
    if term == self._term:
        reading = max(reading, self._base_ms + (now - self._at) * self._kept_per_s)
    self._base_ms, self._at, self._term = reading, now, term


def _read_as_of_the_last_entry(self: Machine, key: bytes, now_ms: int = 0) -> Any:
    return _read(self, key)


def _old_keys(self: KeyIndex) -> Iterator[None]:
    while keys := self._old.keys(4096):
        self._put(keys)
        yield


def _may_go(self: Cache, key: bytes, entry: Entry) -> bool:
    return False


def _all(self: Replica, batches: list[Batch]) -> list[Batch]:
    return batches


def _may_still_read(self: Connection) -> bool:
    self.close()
    return True


def _as_before(self: Transaction, watched: Sequence[tuple[bytes, int]]) -> bool:
    return all(self.version(key) == max(0, mark) for key, mark in watched)


def _same_version(
    self: RefreshLeases, lease: RefreshLease, table: AnyTable, key: bytes, version: int
) -> bool:
    return lease.replaces == version


def _nothing(*_arguments: Any) -> None:
    pass


GUARDS: Final = (
    Guard(
        "read-index",
        ("no-pre-vote",),
        (9,),
        "a deposed leader that does not know it yet answers reads from its old state",
        ((LeaderReads, "confirm", _ask_nobody),),
    ),
    Guard(
        "read-rounds",
        (),
        (9,),
        "a read relies on answers of a majority that were sent before the read began",
        ((LeaderReads, "confirm", _join_the_last_round),),
    ),
    Guard(
        "own-term-reads",
        (),
        (9,),
        "a new leader answers reads before it knows what its predecessor acknowledged",
        ((LeaderReads, "_own_term_committed", lambda self: True),),
    ),
    Guard(
        "lease-drift",
        (),
        (9,),
        "a leader with a slow clock trusts its lease after the others' promises have ended",
        ((LeaderReads, "_lease_duration_s", lambda self: self._options.lease_s),),
    ),
    Guard(
        "lease-promise",
        (),
        (9,),
        "another leader is elected while a lease holds, and its writes are not seen",
        ((Election, "promise", _nothing),),
    ),
    Guard(
        "lease-restart",
        (),
        (9,),
        "a restarted node votes although it has promised a lease before",
        ((Election, "_assume_promise", _nothing),),
    ),
    Guard(
        "lease-transfer",
        (),
        (9,),
        "the old leader answers by its lease after it handed over",
        ((LeaderReads, "give_up_lease", _nothing),),
    ),
    Guard(
        "follower-freshness",
        (),
        (9,),
        "a deposed leader tells a follower that its old state is fresh",
        ((FollowerReads, "on_request", _answer_at_once),),
    ),
    Guard(
        "scan-index",
        (),
        (9,),
        "an iteration goes on at a leader whose index is older than the keys, and misses them",
        ((KeyIndex, "steps", _old_keys),),
    ),
    Guard(
        "time-left",
        (),
        (9,),
        "the reported time to live does not change until somebody writes",
        ((Machine, "read", _read_as_of_the_last_entry),),
    ),
    Guard(
        "one-time",
        (),
        (9,),
        "each node tells the time of its own wall clock, and scripts that limit rates let all pass",
        ((ClusterClock, "now", lambda self: self._runtime.wall()),),
    ),
    Guard(
        "clock-lead",
        (),
        (9,),
        "keys expire too early: a follower that applied the log before its leader has a fast clock",
        ((GroupClock, "heard", _by_own_reading),),
    ),
    Guard(
        "outcome-term",
        ("reused-numbers",),
        (10,),
        "a proposal is called applied because another entry was committed at its index",
        (
            (Proposals, "take", _whatever_is_there),
            (Proposals, "end_replaced", _nothing),
        ),
    ),
    Guard(
        "outcome-unknown",
        ("false-failures",),
        (10,),
        "a proposal is called failed when its leader is deposed, and is applied later",
        ((RaftGroup, "_tell_leadership", _fail_when_deposed),),
    ),
    Guard(
        "outcome-snapshot",
        ("false-failures",),
        (10,),
        "a proposal whose index a snapshot covers never ends",
        ((Proposals, "end_covered", _nothing),),
    ),
    Guard(
        "over-before-done",
        (),
        (10,),
        "a write that waits for a locked key is done after its client was told that it is not",
        ((Replica, "_still_wanted", _all),),
    ),
    Guard(
        "hung-up-in-a-pause",
        (),
        (10,),
        "all tries of a client with a short timeout are counted when a CLIENT PAUSE ends",
        ((Connection, "eof_received", _may_still_read),),
    ),
    Guard(
        "kept-entries",
        (),
        (),
        "a lock that a client holds is evicted when memory is full, and given to another client",
        ((Cache, "stays", _may_go),),
    ),
    Guard(
        "watched-absence",
        (),
        (),
        "a watched key that was missing came and went, and its watcher stores what is outdated",
        ((Transaction, "validate", _as_before),),
    ),
    Guard(
        "refresh-leases",
        (),
        (),
        "a page is away until a time is over, since all wait for a client that has long stored one",
        ((RefreshLeases, "is_for", _same_version),),
    ),
)
