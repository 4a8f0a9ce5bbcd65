"""Checker that no replica serves a read from a state that is too stale.

Clients can detect a stale replica only by reading a recently written key. This checker instead
compares log indexes, because the simulator tracks which entries have been applied on any node. A
linearizable read must observe every entry applied before the replica received the read. A
bounded-staleness read must observe every entry applied at least ``max_staleness`` earlier.

A lease holder may lack such entries if they do not concern the read. Each key of the read must then
have the version that it has in the group's shadow, which has applied all of them.

Three rules are checked directly, because breaking them rarely causes a stale read. A lease holder
has every committed entry, and every leader since its term has a promise to it. A leader returns a
read index only after it has committed an entry in its own term.

The simulator also sends its own reads where a bug is most likely to show: to a newly elected leader
and its followers, to a leader that starts a transfer, to a deposed leader that has not yet stepped
down, and to the lease holders when a key changes or expires. It occasionally reads from a random
replica as well.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.shadow import AppliedEntry, Shadow
from jepsen_like.waivers import waive
from jepsen_like.workloads.self_checking import DRIFT
from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import Count, Get, Peek, Read
from raftcache.cluster.batches import AttemptEnded, Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.replica import Replica
from raftcache.config.limits import MAX_GROUPS
from raftcache.raft import messages as wire
from raftcache.raft.group import RaftGroup
from raftcache.raft.repair.recovery import SKIPPED_TERMS

SLACK_S: Final = 0.002
"""Timing tolerance, because staleness bounds are transmitted in milliseconds."""
PROBE_KEY: Final = b"question"
PROBES_PER_S: Final = 10.0
STALENESS_S: Final = (0.0, 0.01, 0.1)
_READS: Final = (
    BatchKind.READ,
    BatchKind.ACQUIRE,
    BatchKind.SCAN,
    BatchKind.STALE_READ,
)


class _View(NamedTuple):
    """The part of a group's state on which a lease read depends."""

    arc: Arc
    lease_reads: bool
    versions: dict[bytes, int]
    """0 for a missing key, and -1 for one that a prepared transaction changes."""


def _view(machine: Machine, keys: Iterable[bytes]) -> _View:
    changing = {key for each in machine.participant.prepared.values() for key, _ in each.changes}
    entries = {key: machine.cache.table.get(key) for key in keys}
    versions = {key: -1 if key in changing else x.version if x else 0 for key, x in entries.items()}
    return _View(machine.cache.arc, machine.settings.lease_reads, versions)


class FreshnessChecker:
    def __init__(self, cluster: Cluster, shadows: Sequence[Shadow]) -> None:
        self._cluster = cluster
        self._shadows = shadows
        self._scheduler = cluster.scheduler
        self._rng = cluster.scheduler.make_rng("questions")
        self.probing = True
        """Whether test reads are submitted. Reads from other sources are always checked."""
        self._times: list[list[float]] = [[] for _ in range(MAX_GROUPS)]
        self._indexes: list[list[int]] = [[] for _ in range(MAX_GROUPS)]
        """Each group's applied indexes. ``_times`` has the time of each first application."""
        self._min_index: dict[Batch, int] = {}
        """Minimum log index that each pending read must observe."""
        self._expected: dict[Batch, _View] = {}
        """The shadow's state when a pending read of keys reached a lease holder."""
        self._committed = [(0, 0)] * MAX_GROUPS
        """The highest committed index and its term, by group."""
        self._term_starts: list[dict[int, int]] = [{} for _ in range(MAX_GROUPS)]
        """Index of the first entry of each term that had a leader, by group."""
        self._requested_in: dict[tuple[str, str, int, int], int] = {}
        """Term of each unanswered read index request, by (follower, leader, group, round)."""
        self._following: set[tuple[str, int, int]] = set()
        """Each (node, group, term) in which the node knows the leader."""

    def start(self) -> None:
        """Start submitting test reads to random replicas at random intervals."""
        self._scheduler.call_later(self._rng.expovariate(PROBES_PER_S), self.start)
        group = self._rng.randrange(self._cluster.groups)
        if replicas := self._cluster.replicas(group):
            self.probe(self._rng.choice(replicas)[0], group)

    def probe(self, node: SimNode, group: int) -> None:
        """Submit a linearizable read and a stale read, both of which may fail."""
        if not self.probing:
            return
        replica = node.hosted[group]
        bound_s = self._rng.choice(STALENESS_S)

        def submit(kind: BatchKind, on_done: AttemptEnded = lambda *_: None) -> None:
            batch = Batch(group, kind, on_done, max_staleness_s=bound_s)
            batch.ops.extend([Get(PROBE_KEY)])
            node.process.call_soon(partial(replica.submit, batch))

        # After a reply from the leader, a replica may serve stale reads without contacting it
        # again.
        submit(BatchKind.READ, lambda *_: submit(BatchKind.STALE_READ))

    def on_elected(self, node: SimNode, group: int) -> None:
        log = node.raft_logs[group]
        start = log.last_index + 1
        while log.term_at(start - 1) == log.term:
            start -= 1
        self._term_starts[group][log.term] = start
        self.check_holders(group)
        self.probe(node, group)

    def on_following(self, node: SimNode, group: int) -> None:
        """Send test reads to a follower that has just learned of a new leader."""
        if (key := (node.name, group, node.raft_logs[group].term)) not in self._following:
            self._following.add(key)
            self.probe(node, group)

    def on_message(self, node: SimNode, message: wire.GroupMessage) -> None:
        """Check the holders when a lease begins, and just before it would expire."""
        if type(message) is wire.LeaseGrant and message.group in node.hosted:
            self.check_holders(message.group)
            clock = node.process.clock
            leases = node.hosted[message.group].raft.leases
            remaining_s = (leases._expires_at - clock.boottime()) / clock.rate  # noqa: SLF001
            self._scheduler.call_later(
                max(0.0, remaining_s - 1e-6), self.check_holders, message.group
            )

    def on_commit(self, node: SimNode, group: int, index: int) -> None:
        committed = index, node.raft_logs[group].term
        self._committed[group] = max(self._committed[group], committed)
        self.check_holders(group)

    def on_read_message(self, node: SimNode, sender: str, message: wire.ReadMessage) -> None:
        """Check a message of a ReadIndex round that ``node`` has just handled."""
        if type(message) is wire.ReadRound:
            self._on_round(node, sender, message)
            return
        for group, index in message.indexes:
            term = self._requested_in.pop((node.name, sender, group, message.id), 0)
            starts = (start for x, start in self._term_starts[group].items() if x >= term)
            if 0 < index < (start := min(starts, default=0)):
                self._scheduler.violation(
                    "read index from an earlier term",
                    f"group {group}: {sender} returned the read index {index} in term {term},"
                    f" expected at least {start}",
                )

    def _on_round(self, node: SimNode, sender: str, message: wire.ReadRound) -> None:
        for group, term in message.requests:
            if group in node.raft_logs:
                known = min(term, node.raft_logs[group].term)
                self._requested_in.setdefault((sender, node.name, group, message.id), known)

    def _is_forced(self, group: int, term: int, new_term: int) -> bool:
        """Return whether a forced election in ``group`` may have overridden a lease of ``term``."""
        cluster = self._cluster
        has_survivor = any(x.raft.recovery.survivor for _, x in cluster.replicas(group))
        forced = cluster.force_recovering and (has_survivor or new_term >= term + SKIPPED_TERMS)
        return waive(cluster.counts, "lease during a forced recovery", forced)

    def check_holders(self, group: int) -> None:
        rafts = [replica.raft for _, replica in self._cluster.replicas(group)]
        for holder in (each for each in rafts if each.leases.valid):
            log = holder.log
            index, term = self._committed[group]
            if index > log.first_index and log.term_at(index) != term:
                self._report(holder, term, f"lacks the committed entry {index} of term {term}")
            for leader in rafts:
                is_later = leader is not holder and leader.is_leader and leader.log.term >= log.term
                if is_later and not leader.leases.may_hold(holder.node):
                    self._report(holder, leader.log.term, f"has no promise from {leader.node}")

    def _report(self, holder: RaftGroup, later_term: int, problem: str) -> None:
        if not self._is_forced(holder.id, holder.log.term, later_term):
            self._scheduler.violation(
                "lease not honored",
                f"group {holder.id}: {holder.node} holds a lease in term {holder.log.term}, but"
                f" {problem}",
            )

    def on_entry(self, entry: AppliedEntry) -> None:
        """Have the lease holders read what ``entry`` has changed, now and when it expires."""
        if not entry.machine.settings.lease_reads:
            return
        keys = {*entry.change, *(key for each in entry.operations for key in each.change or ())}
        sample = self._rng.sample(sorted(keys), min(2, len(keys))) or [PROBE_KEY]
        self._read_at_holders(entry.group, [*map(Peek, sample), Count(0)], entry.log_index)
        if (stored := entry.change.get(sample[0])) and stored.deadline:
            ttl_s = max(0, stored.deadline - entry.machine.time_ms) / 1000
            read = partial(self._read_at_holders, entry.group, [Peek(sample[0])], math.inf)
            self._scheduler.call_later(ttl_s, read)

    def _read_at_holders(self, group: int, ops: Sequence[Read], index: float) -> None:
        """Read on each holder that has not applied ``index``, by either of its two paths."""
        for node, replica in self._cluster.replicas(group) if self.probing else ():
            if replica.raft.leases.valid and replica.raft.applied_index < index:
                for op in ops:  # separately, because one changed key sends a batch to a round
                    batch = Batch(group, BatchKind.READ, lambda *_: None, ops=CommandBatch([op]))
                    now = partial(replica.reader.read_now, replica.arc, batch.ops, batch.kind, None)
                    node.process.call_soon(self._rng.choice((now, partial(replica.submit, batch))))

    def on_applied(self, node: SimNode, group: int, index: int) -> None:
        """Record an entry's first application, and probe any other, possibly deposed, leader."""
        self._times[group].append(self._scheduler.now)
        self._indexes[group].append(index)
        for other, replica in self._cluster.replicas(group):
            if other is not node and replica.raft.is_leader:
                self.probe(other, group)

    def on_batch(self, node: SimNode, group: int, batch: Batch) -> None:
        """Record the minimum log index that a newly received read batch must observe."""
        if batch.kind not in _READS:
            return
        before = len(self._times[group])  # including the entries of this simulated instant
        if batch.kind is BatchKind.STALE_READ:
            if batch.max_staleness_s is None:
                return
            cutoff = self._scheduler.now - batch.max_staleness_s * (1 + DRIFT) - SLACK_S
            before = bisect_left(self._times[group], cutoff)
        self._min_index[batch] = self._indexes[group][before - 1] if before else 0
        self._expected.pop(batch, None)
        if batch.kind is BatchKind.READ and node.hosted[group].raft.leases.valid:
            keys = [all_keys(op) for op in batch.ops]
            if all(keys):
                shadow = self._shadows[group].machine
                self._expected[batch] = _view(shadow, (key for each in keys for key in each))

    def on_serve_read(self, node: SimNode, group: int, batch: Batch) -> None:
        """Check that the replica has applied every entry that ``batch`` must observe."""
        replica = node.hosted[group]
        expected = self._expected.pop(batch, None)
        min_index = self._min_index.pop(batch, 0)
        index = replica.raft.applied_index
        if index < min_index and not (expected and _has_keys_of(replica, expected)):
            read_kind = batch.kind.name.lower().replace("_", " ")
            self._scheduler.violation(
                "stale read",
                f"group {group} on {node.settings.node}: a {read_kind} observed index {index},"
                f" expected at least {min_index}" + (f" or {expected}" if expected else ""),
            )


def _has_keys_of(replica: Replica, expected: _View) -> bool:
    """Return whether each key is as ``expected``, unless a lock or its TTL delays the read."""
    machine = replica.machine
    now_ms = replica.clock.now_ms()
    found = _view(machine, expected.versions)
    for key, version in expected.versions.items():
        entry = machine.cache.table.get(key)
        is_delayed = key in machine.participant.locks or (entry and 0 < entry.deadline <= now_ms)
        if found.versions[key] != version and not is_delayed:
            return False
    return expected.lease_reads and found.arc == expected.arc
