"""Raft invariants that must hold inside the cluster, regardless of what clients observe.

- Election Safety: each group has at most one leader per term (Raft paper, Figure 3), and that
  leader has received the votes of a majority.
- State Machine Safety: an entry that any replica considers committed is identical on every replica
  and never changes.
- Leader Completeness: a leader's log contains every entry previously applied on any node (Raft
  paper, Figure 3).
- A leader advances its commit index only to an entry of its own term (Raft paper, Figure 8), and
  never sends a commit index that no leader has reached.
- Every request completes by its deadline.
- A write reported as not applied can never be committed. Only idempotent writes are resent when
  their outcome is unknown.
- No replica ever truncates an entry that it knows to be committed, even temporarily.
- A group's clock, which is the highest timestamp in its committed log, runs no faster than the
  fastest node clock. Otherwise keys would expire early.

``InvariantChecker.check`` runs at short intervals. Leader changes are checked as they occur.
"""

import math
import zlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from jepsen_like.simulation.cluster import Cluster, Observer, SimNode
from jepsen_like.simulation.invariants.backups import check_confirmations
from jepsen_like.simulation.invariants.crash_consistency import CrashConsistencyChecker
from jepsen_like.simulation.invariants.divergence import DivergenceChecker
from jepsen_like.simulation.invariants.durability import DurabilityChecker
from jepsen_like.simulation.invariants.freshness import FreshnessChecker
from jepsen_like.simulation.invariants.log_acks import LogAckChecker
from jepsen_like.simulation.invariants.membership import MembershipChecker
from jepsen_like.simulation.invariants.monotonic_time import MonotonicTimeChecker
from jepsen_like.simulation.invariants.paging import check_paging, full_entry
from jepsen_like.simulation.invariants.rpc_replies import RpcReplyChecker
from jepsen_like.simulation.invariants.settings import has_majority_settings
from jepsen_like.simulation.invariants.shadow import decode_command
from jepsen_like.simulation.invariants.state_checker import StateChecker
from raftcache.cache.ops import Idempotent, TwoPhaseCommit
from raftcache.cluster.batches import MUTATING_KINDS, Batch
from raftcache.cluster.messages import BatchKind, Forward, ForwardReply, Resolve
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import DEADLINE_TOLERANCE_S
from raftcache.config.limits import MAX_GROUPS
from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND
from raftcache.raft.member_list import MemberEntry

IDEMPOTENT_OPS: Final = frozenset(TwoPhaseCommit.__args__)
"""Types of writes that are safe to apply more than once."""
DEADLINE_SLACK_S: Final = 0.5
"""Tolerance for completing a request after its deadline, because the event loop may be busy."""
CLOCK_SLACK_MS: Final = 2.0
"""Timing tolerance for the millisecond resolution of clocks."""


class InvariantChecker(Observer):
    """Runs all invariant checkers on a cluster and reports violations to the scheduler."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        cluster.observer = self
        self._scheduler = cluster.scheduler
        self._leaders: dict[tuple[int, int], str] = {}
        """Name and incarnation of the leader, by (group, term)."""
        self._votes: dict[tuple[str, int, int], set[str]] = {}
        """Senders of the votes that each candidate has received, by (candidate, group, term)."""
        self._committed: dict[tuple[int, int], tuple[int, int]] = {}
        """Term and checksum of each committed entry, by (group, index)."""
        self._highest_commit = [1] * MAX_GROUPS
        """Highest commit index that any leader has reached, by group."""
        self._compared_up_to: dict[tuple[str, int, int], int] = {}
        """Highest index compared with the other replicas, by (node, incarnation, group)."""
        self._clocks = [GroupClockChecker(cluster, group) for group in range(MAX_GROUPS)]
        self.state_checker = StateChecker(cluster)
        self.elections = 0
        self.freshness = FreshnessChecker(cluster, self.state_checker.shadows)
        self.state_checker.entry_listeners.append(self.freshness.on_entry)
        self.members = MembershipChecker(cluster)
        self._degraded_at: dict[str, float] = {}
        """Simulated time at which each node was last paused or slowed down."""
        self._loaded_index: dict[tuple[int, str], int] = {}
        """The last index loaded from disk, which counts as durable, by (group, node)."""
        self._applied = [(0, 0)] * MAX_GROUPS
        """Index and term of the last entry applied on any node, by group."""
        self._durability: DurabilityChecker | None = None
        if cluster.durable_mode:
            self._durability = DurabilityChecker(cluster)
            CrashConsistencyChecker(cluster)
        self._log_acks = LogAckChecker(cluster)
        self._monotonic_time = MonotonicTimeChecker(cluster)
        self._rpc_replies = RpcReplyChecker(cluster)
        self._divergence = DivergenceChecker(cluster)
        self._saw_unbounded_read = False
        """Whether a client has sent a stale read without a bound. Until then, none may lack one."""

    def on_message(self, node: SimNode, sender: str, message: wire.GroupMessage) -> None:
        self._log_acks.on_message(node, sender, message)
        if type(message) is wire.Append and message.commit > self._highest_commit[message.group]:
            self._scheduler.violation(
                "uncommitted entry announced as committed",
                f"group {message.group}: {sender} sent commit index {message.commit}, expected at"
                f" most {self._highest_commit[message.group]}",
            )
        if type(message) is wire.Vote:
            self._votes.setdefault((node.name, message.group, message.term), set()).add(sender)
        self.freshness.on_message(node, message)
        if self._durability is not None:
            self._durability.on_message(node, sender, message)

    def on_read_message(self, node: SimNode, sender: str, message: wire.ReadMessage) -> None:
        self._rpc_replies.on_message(node, sender, message)
        self.freshness.on_read_message(node, sender, message)

    def may_count_downtime(self) -> bool:
        """Suppress the documented early expiration, which all checkers would have to allow for."""
        return not self._monotonic_time.waives_step()

    def on_forwarding(
        self, node: SimNode, sender: str, message: Forward | Resolve | ForwardReply
    ) -> None:
        self._rpc_replies.on_message(node, sender, message)
        if not isinstance(message, Forward) or message.kind is not BatchKind.STALE_READ:
            return
        if message.max_staleness_ms < 0 and not self._saw_unbounded_read:
            self._scheduler.violation(
                "stale read forwarded without staleness bound",
                f"{sender} forwarded a stale read to {node.name} without a staleness bound;"
                " expected a bound, because every client specified one",
            )

    def on_node(self, node: SimNode) -> None:
        self.members.on_node(node)
        check_confirmations(node, lambda group: self._applied[group][0])
        self._rpc_replies.on_node(node)
        self.state_checker.on_node(node)
        forwarder = node.router.forwarder
        forwarder.send = partial(self._forward, forwarder.send)  # type: ignore[method-assign]

    def on_replica(self, node: SimNode, group: int) -> None:
        self.state_checker.grow(group + 1)
        self._log_acks.on_replica(node, group)
        self._loaded_index[group, node.name] = node.raft_logs[group].last_index
        self._compared_up_to.pop((node.name, node.process.incarnation, group), None)

    def on_deleting(self, node: SimNode, group: int, had_data: bool) -> None:
        self.members.on_deleting(node, group, had_data)

    def on_configuration(
        self, node: SimNode, group: int, index: int, configuration: Configuration
    ) -> None:
        self.members.on_appended(node, group, index, configuration)
        self._rpc_replies.on_configuration(group, configuration.voters)

    def on_commit(self, node: SimNode, group: int, index: int) -> None:
        self.members.on_commit(node, group, index)
        self.freshness.on_commit(node, group, index)
        self._highest_commit[group] = max(self._highest_commit[group], index)
        log = node.raft_logs[group]
        if log.term_at(index) != log.term:
            self._scheduler.violation(
                "entry from an earlier term committed by counting",
                f"group {group}: {node.name}, leader of term {log.term}, advanced its commit index"
                f" to entry {index} of term {log.term_at(index)}",
            )

    def on_transfer(self, node: SimNode, group: int) -> None:
        self.freshness.probe(node, group)

    def on_member_list(self, node: SimNode, before: dict[str, MemberEntry]) -> None:
        self.members.on_member_list(node, before)

    def on_woken(self, node: SimNode) -> None:
        for group in node.hosted:
            self.freshness.check_holders(group)

    def on_dispensable(self, node: SimNode) -> None:
        self.members.on_dispensable(node)

    def on_configured(self, node: SimNode, group: int) -> None:
        self.members.on_configured(node, group)

    def on_truncated(self, node: SimNode, group: int) -> None:
        self.members.check(node, group)

    def on_batch(self, node: SimNode, group: int, batch: Batch) -> None:
        self.freshness.on_batch(node, group, batch)
        self._rpc_replies.on_batch(node, group, batch)

    def on_serve_read(self, node: SimNode, group: int, batch: Batch) -> None:
        self.freshness.on_serve_read(node, group, batch)
        self._divergence.on_serve_read(node, group)
        self._rpc_replies.on_serve_read(node, group, batch)

    def _forward(self, send: Callable[[str, Batch], bool], leader: str, batch: Batch) -> bool:
        """Check the ``idempotent`` flag, which allows retries, and the deadline, then ``send``."""
        self._saw_unbounded_read |= (
            batch.kind is BatchKind.STALE_READ and batch.max_staleness_s is None
        )
        writes = batch.kind in MUTATING_KINDS and batch.idempotent
        repeatable = {Idempotent} if batch.kind is BatchKind.SEQUENCE else IDEMPOTENT_OPS
        if writes and not set(map(type, batch.ops)) <= repeatable:
            self._scheduler.violation(
                "non-idempotent write marked retryable", f"group {batch.group}: {batch.ops}"
            )
        if batch.parts:
            earliest = min(request.context.deadline for request, _, _ in batch.parts)
            if batch.deadline > earliest + 2 * DEADLINE_TOLERANCE_S:
                self._scheduler.violation(
                    "batch deadline exceeds request deadline",
                    f"group {batch.group}: the deadline of a forwarded batch is"
                    f" {batch.deadline - earliest:.3f} s after the deadline of one of its"
                    " requests; expected no later than the earliest request deadline",
                )
        return send(leader, batch)

    def on_group_change(self, node: SimNode, group: int) -> None:
        raft = node.hosted[group].raft
        if not raft.is_leader:
            if raft.leader is not None:
                self.freshness.on_following(node, group)
            return
        leader = f"{node.settings.node}/{node.process.incarnation}"
        key = (group, raft.log.term)
        if key not in self._leaders:
            self.elections += 1
            self._check_votes(node, group)
            if all(term < key[1] for other, term in self._leaders if other == group):
                self._check_leader_completeness(node, group)
            self.freshness.on_elected(node, group)
            self._scheduler.log(
                node.settings.node, f"becomes leader of group {group} in term {key[1]}"
            )
        first = self._leaders.setdefault(key, leader)
        if first != leader:
            self._scheduler.violation(
                "two leaders in a term", f"group {group} term {key[1]}: {first} and {leader}"
            )

    def _check_votes(self, node: SimNode, group: int) -> None:
        """Check that a majority of the voters has voted for a new leader."""
        raft = node.hosted[group].raft
        votes = {node.name, *self._votes.get((node.name, group, raft.log.term), ())}
        if 2 * len(votes.intersection(raft.voters)) <= len(raft.voters):
            self._scheduler.violation(
                "leader elected without a majority",
                f"group {group} term {raft.log.term}: {node.name} has only the votes of"
                f" {', '.join(sorted(votes))}; expected a majority of {raft.voters}",
            )

    def _check_leader_completeness(self, node: SimNode, group: int) -> None:
        """Check that a new leader's log contains the latest entry that any replica has applied."""
        index, term = self._applied[group]
        journal = node.raft_logs[group]
        if index > journal.first_index and journal.term_at(index) != term:
            self._scheduler.violation(
                "leader lacks an applied entry",
                f"group {group} on {node.settings.node}: entry {index} of term {term} is missing",
            )

    def on_applied(self, node: SimNode, group: int, index: int, data: bytes | memoryview) -> None:
        if index > self._applied[group][0]:
            self._applied[group] = index, node.raft_logs[group].term_at(index) or 0
            self.freshness.on_applied(node, group, index)
            self._check_cannot_be_overwritten(group, *self._applied[group])
            if self._durability is not None:
                self._durability.on_applied(node, group, index)
        self._divergence.on_applied(node, group, index)
        self.state_checker.on_applied(node, group, index, data)

    def _check_cannot_be_overwritten(self, group: int, index: int, term: int) -> None:
        """Check that an applied entry can never be overwritten.

        It is a violation if a replica that lacks the entry could win an election after all machines
        lose power now (Raft paper, section 5.4).
        """
        ends: dict[str, tuple[int, int]] = {}
        lacking = {}
        for name, log in self._voting_replicas(group):
            last = min(log.last_index, max(log.durable_index, self._loaded_index[group, name]))
            # Until a snapshot is durable, the term of the last durable entry has only bounds.
            ends[name] = (log.term_at(max(last, log.first_index)) or 0, last)
            lacks = last < index or (index > log.first_index and log.term_at(index) != term)
            if lacks and (last == log.last_index or log.configurations.settled):
                lacking[name] = log.configurations.latest, (log.term_at(last) or 0, last)
        for name, (configuration, own) in lacking.items():
            votes = sum(x == name or ends[x] <= own for x in ends if x in configuration.voters)
            if votes >= configuration.majority and name in configuration.voters:
                self._scheduler.violation(
                    "applied entry can be overwritten",
                    f"group {group}: {name} lacks the applied entry {index} of term {term} but"
                    " could win an election; the logs end at these (term, index) positions:"
                    f" {ends}",
                )
                return

    def _voting_replicas(self, group: int) -> Iterator[tuple[str, Log]]:
        """Yield the name and log of each replica that can vote, now or after a restart."""
        cluster = self._cluster
        for name, node in cluster.last_incarnation.items():
            has_state = name in cluster.nodes or cluster.durable_mode
            replica = node.hosted.get(group)
            if replica is None or replica.raft.recovery.active or name in cluster.damaged():
                continue
            if has_state:
                yield name, node.raft_logs[group]

    def on_truncate(self, node: SimNode, group: int, index: int) -> None:
        key = (group, node.settings.node)
        self._loaded_index[key] = min(self._loaded_index[key], index - 1)
        commit = node.hosted[group].raft.commit_index
        if index <= commit:
            self._scheduler.violation(
                "committed entry truncated",
                f"group {group} on {node.settings.node}: truncated from index {index}, but the"
                f" commit index is {commit}",
            )

    def on_not_applied(self, node: SimNode, group: int, index: int, term: int) -> None:
        """Check that a proposal reported as not applied can no longer be committed.

        This is certain only if a different entry is committed at its index, or an entry of a later
        term is committed before it.
        """
        commit = node.hosted[group].raft.commit_index
        found = node.raft_logs[group].term_at(min(index, commit))
        if found is not None and (found == term if commit >= index else found <= term):
            self._scheduler.violation(
                "rejected write may still commit",
                f"group {group}: {node.settings.node} reported entry {index} of term {term} as"
                " not applied, but the entry may still be committed; the node's commit index is"
                f" {commit}",
            )

    def check(self) -> None:
        """Run the periodic checks, including a comparison of all newly committed entries."""
        self._monotonic_time.check()
        self._divergence.check()
        for node in self._cluster.nodes.values():
            self._check_deadlines(node)
        for group in range(self._cluster.groups):
            self._clocks[group].check(self._cluster.replicas(group))
            for node, replica in self._cluster.replicas(group):
                commit = replica.raft.commit_index
                self._log_acks.check(node, group)
                self.members.check(node, group)
                self._compare_log(group, node, commit)
                check_paging(self._cluster, node, group)
                self.on_group_change(node, group)

    def _check_deadlines(self, node: SimNode) -> None:
        """Check that no request is outstanding past its deadline."""
        name = node.settings.node
        now = self._scheduler.now
        if node.process.is_degraded:
            self._degraded_at[name] = now
        if now - self._degraded_at.get(name, 0.0) < DEADLINE_SLACK_S:
            return
        for batch in node.router.outstanding:
            overdue_s = node.now() - min(request.context.deadline for request, _, _ in batch.parts)
            if overdue_s > DEADLINE_SLACK_S:
                self._scheduler.violation(
                    "request missed its deadline",
                    f"{name}: a request for group {batch.group} is still pending {overdue_s:.1f}"
                    " s after its deadline",
                )

    def _compare_log(self, group: int, node: SimNode, commit: int) -> None:
        key = (node.settings.node, node.process.incarnation, group)
        start = self._compared_up_to.get(key, 0) + 1
        for index in range(start, commit + 1):
            entry = full_entry(self._cluster, node, group, index)
            if entry is None:
                continue  # covered by a snapshot, which the state checker compares
            found = (entry[2], zlib.crc32(entry[0]))
            first = self._committed.setdefault((group, index), found)
            if first != found:
                self._scheduler.violation(
                    "committed entry changed",
                    f"group {group} index {index} on {key[0]}: expected (term, checksum) {first},"
                    f" got {found}",
                )
        self._compared_up_to[key] = max(commit, start - 1)

    def convergence_problems(self) -> list[str]:
        """Describe why the replicas have not converged, or return an empty list if they have."""
        problems = [f"{name} has not recovered its data" for name in self._cluster.damaged()]
        problems += self.members.convergence_problems() + self._divergence.unrepaired()
        for group in range(self._cluster.groups):
            applied = {
                node.settings.node: replica.raft.applied_index
                for node, replica in self._cluster.replicas(group)
            }
            if len(set(applied.values())) > 1:
                problems.append(
                    f"group {group}: expected the same applied index on all replicas, got {applied}"
                )
            for node, replica in self._cluster.replicas(group):
                if not replica.machine.settings.budget_bytes:
                    problems.append(
                        f"group {group} on {node.settings.node}: the replica has no memory"
                        " budget; expected it to have applied a log entry with the group's"
                        " settings"
                    )
                if replica.raft.is_leader and not has_majority_settings(
                    self._cluster, replica.machine.settings
                ):
                    problems.append(
                        f"group {group} has outdated settings; expected the settings that a"
                        " majority of the members uses"
                    )
                if locks := replica.machine.participant.locks:
                    problems.append(
                        f"group {group} on {node.settings.node}: keys are still locked by a"
                        f" cross-group transaction: {[*locks]}"
                    )
        return problems


class GroupClockChecker:
    """Checks that a group clock runs no faster than the fastest node clock.

    It compares each committed entry's timestamp with ``SimNode.proposed_at``. The comparison
    restarts if every node has compacted some entries before they could be examined.
    """

    def __init__(self, cluster: Cluster, group: int) -> None:
        self._cluster = cluster
        self._group = group
        self._rate = cluster.max_clock_rate
        self._index = 0
        self._time_ms = 0
        self._min_lead_ms = math.inf
        """Minimum so far of the group clock minus the fastest node clock, which must not rise."""

    def check(self, replicas: Iterable[tuple[SimNode, Replica]]) -> None:
        """Check the timestamps of the log entries that were committed since the last call."""
        running = list(replicas)
        entries: dict[int, tuple[bytes, int]] = {}
        for node, replica in running:
            journal = node.raft_logs[self._group]
            raft = replica.raft
            commit = min(raft.commit_index, journal.last_index)
            for index in range(max(self._index, journal.first_index) + 1, commit + 1):
                if index not in entries and (
                    entry := full_entry(self._cluster, node, self._group, index)
                ):
                    entries[index] = entry[0], entry[2]
        for index in sorted(entries):
            payload, term = entries[index]
            if index != self._index + 1:
                known = (replica.machine.time_ms for _, replica in running)
                self._time_ms = max(self._time_ms, *known)
                self._min_lead_ms = math.inf
            self._index = index
            # The child of a split has no clock up to ``Adopt``, so those timestamps are 0.
            if payload[:1] == COMMAND and (timestamp_ms := decode_command(payload[1:]).now_ms):
                self._time_ms = max(self._time_ms, timestamp_ms)
                key = (self._group, index, term)
                for node, _ in running:
                    if (proposed_at := node.proposed_at.get(key)) is not None:
                        self._compare(proposed_at)

    def _compare(self, proposed_at: float) -> None:
        """Check the group clock against the time at which its latest entry was proposed."""
        if self._rate != self._cluster.max_clock_rate:
            self._rate = self._cluster.max_clock_rate
            self._min_lead_ms = math.inf
        lead_ms = self._time_ms - proposed_at * 1000.0 * self._rate
        if lead_ms > self._min_lead_ms + CLOCK_SLACK_MS:
            self._cluster.scheduler.violation(
                "group clock too fast",
                f"group {self._group} index {self._index}: the log entry timestamps advanced"
                f" {lead_ms - self._min_lead_ms:.0f} ms more than the fastest node clock",
            )
            self._min_lead_ms = lead_ms
        self._min_lead_ms = min(self._min_lead_ms, lead_ms)
