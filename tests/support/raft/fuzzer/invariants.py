"""Safety checks for a Raft group.

The four properties are those of ``jepsen_like.spec``: one leader per term, leader completeness, no
committed entry is replaced, and no read is stale. Violating one takes a bug and several further
faults. The checker therefore also holds each replica to the promises in its messages, on which
those properties rest.

A holder of a read lease must have every committed entry. Its lease must also be known wherever an
entry could be committed without it: on every leader, and in every quorum that could elect one.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Final

import msgspec

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration, decode_configuration
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND, CONFIGURATION, NO_OP, Entry
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.reads.leases import ALL_NODES
from raftcache.raft.repair.recovery import RecoveryPhase
from raftcache.storage.group_log import GroupLog
from tests.support.raft.harness import Member, Proposal, RaftCluster

ID_BYTES: Final = 4
"""Length of the unique prefix of a payload, which is all that the state machine keeps."""
STALENESS_S: Final = 0.05
_FROM_LEADER: Final = (wire.Append, wire.Heartbeat, wire.SnapshotChunk)


def _end(entries: list[Entry]) -> tuple[int, int]:
    """Return the key by which Raft section 5.4.1 orders logs."""
    return (entries[-1][2], len(entries)) if entries else (0, 0)


def _common_prefix(first: list[Entry], second: list[Entry]) -> list[Entry]:
    if first == second[: len(first)]:
        return first
    return [x for x, _ in takewhile(lambda x: x[0] == x[1], zip(first, second, strict=False))]


def _state(entries: list[Entry]) -> list[bytes]:
    return [command[1 : 1 + ID_BYTES] for command, _, _ in entries if command[:1] == COMMAND]


def _is_quorum(nodes: Iterable[str], of: Member | Configuration) -> bool:
    return 2 * len({*nodes}.intersection(of.voters)) > len(of.voters)


def _promised_s(member: Member, holder: Member) -> float:
    """Return the true time for which ``member`` expects that ``holder`` may have a lease."""
    promises = member.group.leases.promises
    clock = member.runtime.process.clock
    until = max(promises.get(name, -math.inf) for name in (holder.name, ALL_NODES))
    return (until - clock.now()) / clock.rate


def _suspended_s(member: Member) -> float:
    return member.runtime.boottime() - member.runtime.now()


@dataclass
class _Promises:
    """What peers may assume about a node, also after it has restarted."""

    term: int = 0
    votes: dict[int, str] = field(default_factory=dict)
    entries: list[Entry] = field(default_factory=list)
    forgotten: tuple[int, int] = (0, 0)
    """End of the committed entries that the node had acknowledged before a rollback."""
    rolled_back: bool = False


class Checker:
    """The history of a group, and the checks against it."""

    def __init__(self, cluster: RaftCluster) -> None:
        self._cluster = cluster
        self.committed: list[Entry] = [(NO_OP, 1, 0)]
        self._logs = {0: [*self.committed]}
        """The complete log of each term's leader."""
        self._promises = {name: _Promises() for name in cluster.names}
        self._votes: defaultdict[tuple[str, int], dict[str, int]] = defaultdict(dict)
        """The voters and their incarnations, by candidate and term."""
        self._commits = [(0.0, 0)]
        """The time and the index of each commit."""
        self._confirmations: list[tuple[str, str, int, wire.Message]] = []
        """The sender, leader, term and message of each confirmation for reads."""
        self._delivered: list[tuple[str, str, wire.Message]] = []
        """The sender, receiver and message of each delivered part of a read round."""
        self._statuses: defaultdict[Log, list[tuple[str, wire.RecoveryReply]]] = defaultdict(list)
        """The replies of intact peers to each replica's recovery."""
        self._checked: dict[str, tuple[Any, ...]] = {}
        self._checked_leases: set[tuple[str, float]] = set()
        """The holders and ends of the leases that were checked since a replica last changed."""
        self._request: Any = None
        """The message that is being handled."""
        self.proposals: list[tuple[Member, Proposal]] = []
        self.pending_reads: Counter[Member] = Counter()
        self.confirmed_reads = 0

    def _entries(self, log: Log) -> list[Entry]:
        """Return all entries of ``log``, including the compacted ones (Raft section 5.3)."""
        return self._logs[log.last_term if log.entries else 0][: max(1, log.last_index)]

    def _has(self, log: Log, entries: list[Entry]) -> bool:
        return self._entries(log)[: len(entries)] == entries

    def _configuration(self, entries: list[Entry]) -> Configuration:
        found = (decode_configuration(x) for x, _, _ in entries[::-1] if x[:1] == CONFIGURATION)
        return next(found, Configuration(1, self._cluster.voters))

    def possible_configurations(self) -> set[Configuration]:
        """Return the committed configuration and those that may yet commit."""
        logs = [x for x in self._logs.values() if _end(x) >= _end(self.committed)]
        return {*map(self._configuration, [self.committed, *logs])}

    # -- replicas

    def check(self, member: Member) -> None:
        group = member.group
        log = member.raft_log
        if group.may_vote:
            promised = self._promises[member.name]
            end = (log.last_term, log.last_index)
            assert log.term >= promised.term, "term lost"
            if end < promised.forgotten:
                assert not group.restart_check.may_elect(log.term + 1, *end), "outdated log trusted"
        indexes = log.last_index, group.commit_index, group.applied_index
        summary = group, log.term, log.last_term, indexes, group.voters, group.may_vote
        if self._checked.get(member.name) == summary:
            return
        self._checked[member.name] = summary
        self._checked_leases.clear()
        if log.last_term not in self._logs:
            self._on_elected(member)
        known = self._logs[log.last_term]
        for entry in log.entries_after(len(known)):
            if entry[0][:1] == CONFIGURATION:
                self._check_change(member, known)
            known.append(entry)
        if group.commit_index > len(self.committed):
            self._on_committed(member)
        assert self._has(log, self.committed[: group.commit_index]), "committed entry replaced"
        if not group.fail_stop.stop:
            assert member.state == _state(self.committed[: group.applied_index]), "wrong state"
        if not group.recovery.active:
            self.check_log(member.name, log)

    def check_log(self, name: str, log: Log) -> None:
        """Check a log that is not being recovered, in memory or as a power failure leaves it."""
        promised = self._promises[name]
        entries = self._entries(log)
        assert log.entries[2:] == entries[log.first_index + 1 :], "log differs from its leader's"
        assert self._has(log, promised.entries), "acknowledged entry lost"
        if snapshot := log.stored_snapshot:
            _, state = msgspec.msgpack.decode(b"".join(snapshot.chunks))
            assert state == _state(self.committed[: snapshot.header.index]), "wrong snapshot"
        if not promised.rolled_back:
            assert log.term >= promised.term, "term lost"
            assert log.voted_for or log.term not in promised.votes, "vote lost"
        # A recovery can learn a committed configuration before its entry.
        known = log.configurations.committed, self._configuration(entries)
        assert known[0].version <= self._configuration(self.committed).version, "not committed"
        version = max(each.version for each in known)
        expected = [each.voters for each in known if each.version == version]
        assert log.configurations.latest.voters in expected, "wrong configuration"

    def _on_elected(self, leader: Member) -> None:
        log = leader.raft_log
        term = leader.raft_log.last_term
        _, index, previous = next(x for x in reversed(log.entries) if x[2] < term)
        self._logs[term] = self._logs[previous][:index]
        votes = self._votes[leader.name, term].items()
        voters = [name for name, incarnation in votes if incarnation >= leader.incarnations[name]]
        assert _is_quorum([leader.name, *voters], leader), "leader elected by a minority"
        if term > _end(self.committed)[0]:
            assert self._has(log, self.committed), "leader lacks a committed entry"

    def _on_committed(self, leader: Member) -> None:
        log = leader.raft_log
        entries = self._entries(log)[: leader.commit]
        term = _end(entries)[0]
        assert self._has(log, self.committed), "committed entry replaced"
        assert term == log.last_term, "entry of an earlier term committed by counting"
        assert self._cluster.leaders.get(term, leader.name) == leader.name, "follower committed"
        if log.durable_index >= len(entries):
            self._promises[leader.name].entries = entries
        holders = (n for n, x in self._promises.items() if x.entries[: len(entries)] == entries)
        assert _is_quorum(holders, leader), "entry committed by a minority"
        voters = self._configuration(entries).voters
        assert voters == leader.group.voters, "entry committed before its configuration"
        for later, each in self._logs.items():
            assert later <= term or each[: len(entries)] == entries, (
                "leader lacks a committed entry"
            )
        self.committed = entries
        self._commits.append((self._cluster.now, len(entries)))

    def _check_change(self, leader: Member, earlier: list[Entry]) -> None:
        committed = earlier[: leader.commit]
        old = self._configuration(earlier)
        assert self._configuration(committed) == old, "overlapping changes"
        assert _end(committed)[0] == _end(earlier)[0], "change before the term's first commit"
        assert len({*old.voters} ^ {*leader.voters}) <= 1, "change of several voters"

    # -- read leases

    def check_leases(self, replicas: list[Member]) -> None:
        """Check all holders. Call after ``check`` has seen every replica."""
        for member in replicas:
            leases = member.group.leases
            if member.name not in self._cluster.readers:
                assert not leases.valid, "lease without reads"
            elif leases.valid:
                remaining_s = leases._expires_at - leases._boottime()
                remaining_s /= member.runtime.process.clock.rate
                lease = member.name, round(self._cluster.now + remaining_s, 4)
                if lease not in self._checked_leases:
                    self._checked_leases.add(lease)
                    self._check_holder(member, remaining_s, replicas)

    def _check_holder(self, holder: Member, remaining_s: float, replicas: list[Member]) -> None:
        assert self._has(holder.raft_log, self.committed), "holder lacks a committed entry"
        if holder.is_leader:
            assert holder.commit == len(self.committed), "holder leads with an old commit index"
        # A node without a replica cannot vote, and is checked when it has one again.
        unaware = [x for x in replicas if x is not holder and _promised_s(x, holder) < remaining_s]
        assert not any(x.is_leader and x.term >= holder.term for x in unaware), (
            "lease unknown to a leader"
        )
        for each in self.possible_configurations():
            assert holder.name in each.voters, "holder may not be a voter"
            assert not _is_quorum((x.name for x in unaware), each), "lease unknown to a quorum"

    # -- messages

    def receive(self, member: Member, source: str, message: wire.Message) -> None:
        """Deliver ``message``, and check its immediate effects."""
        self._request = message
        if isinstance(message, wire.ReadMessage):
            self._delivered.append((source, member.name, message))
        if not member.has_replica:
            member.receive(source, message)
            return
        log = member.raft_log
        promised = self._promises[member.name]
        vote = (log.term, log.voted_for)
        contact_at = member.group.election.last_contact_at
        commit = member.commit
        was_querying = member.group.recovery.ignores_messages
        if isinstance(message, _FROM_LEADER) and message.term >= max(log.term, promised.term):
            # This leader may replace the entries that it lacks.
            promised.entries = _common_prefix(promised.entries, self._logs[message.term])
        member.receive(source, message)
        if type(message) is wire.Append and member.commit > commit:
            assert member.commit <= message.prev_index + len(message.entries), "unverified commit"
        if isinstance(message, _FROM_LEADER) and message.term < log.term:
            assert member.group.election.last_contact_at == contact_at, "deposed leader obeyed"
        elif type(message) is wire.RequestVote and log.voted_for == source:
            if vote != (log.term, source):
                self._check_support(member, message)
        elif type(message) is wire.Vote:
            self._votes[member.name, message.term][source] = self._cluster[source].incarnation
        elif type(message) is wire.RecoveryReply and was_querying:
            self._check_recovery(member, source, message)
        self.check(member)

    def _check_recovery(self, member: Member, source: str, reply: wire.RecoveryReply) -> None:
        replies = self._statuses[member.raft_log]
        if reply.phase in (RecoveryPhase.INTACT, RecoveryPhase.PRISTINE):
            replies.append((source, reply))
        if member.term and not member.group.recovery.ignores_messages:
            valid = {n: x for n, x in replies if x.round == reply.round and x.term <= member.term}
            leaders = [x.latest for _, x in replies if x.leader and x.term == member.term]
            assert any(_is_quorum(valid, x) for x in leaders), "recovery from a minority"

    def on_send(self, member: Member, target: str, message: wire.Message) -> None:
        promised = self._promises[member.name]
        match message:
            case wire.AppendReply(success=True, term=term):
                entries = self._logs[term][: message.next_index - 1]
                assert self._has(member.raft_log, entries), "wrong entries acknowledged"
                self._check_following(member, term)
                promised.term = term
                promised.entries = max(promised.entries, entries, key=len)
            case wire.Vote(term=term) | wire.RequestVote(term=term):
                candidate = target if type(message) is wire.Vote else member.name
                assert promised.votes.setdefault(term, candidate) == candidate, "two votes"
                promised.term = max(promised.term, term)
                if isinstance(log := member.raft_log, GroupLog):
                    assert (log.durable.term, log.durable.vote) == (term, candidate), "not synced"
                if type(message) is wire.RequestVote:
                    end = message.last_term, message.last_index
                    assert end >= promised.forgotten, "campaign without a forgotten entry"
            case wire.PreVote():
                self._check_may_elect(member)
            case wire.PreVoteGranted():
                self._check_support(member, self._request)
            case wire.ReadRound(requests=[(_, term)]) if term >= 0:
                self._on_confirmation(member, target, term, message)
            case wire.ReadRoundReply(confirmed=[(_, term)]):
                self._on_confirmation(member, target, term, message)
            case wire.LeaseRequest():
                assert member.name in self._cluster.readers, "lease requested without reads"
            case wire.RecoveryReply() if member.has_replica and message.round != wire.RESTART_ROUND:
                assert not member.group.restart_check.waiting, "unverified term reported"
            case wire.TimeoutNow():
                lag = member.raft_log.last_index - member.group.followers[target].match
                assert not lag, "transfer to a lagging follower"

    def _check_following(self, member: Member, term: int) -> None:
        assert term >= self._promises[member.name].term, "deposed leader supported"
        assert not member.group.restart_check.waiting, "leader supported during the restart check"
        assert not member.group.recovery.ignores_messages, "unconfirmed leader supported"

    def _on_confirmation(
        self, member: Member, leader: str, term: int, message: wire.Message
    ) -> None:
        self._check_following(member, term)
        assert not member.group.recovery.active, "read confirmed during recovery"
        self._confirmations.append((member.name, leader, term, message))

    def _check_may_elect(self, member: Member) -> None:
        group = member.group
        assert not (group.recovery.active or group.restart_check.waiting), "unverified voter"

    def _check_support(self, member: Member, request: wire.PreVote | wire.RequestVote) -> None:
        self._check_may_elect(member)
        end = request.last_term, request.last_index
        assert end >= _end(self._entries(member.raft_log)), "vote for an outdated log"
        assert end >= self._promises[member.name].forgotten, "vote against a forgotten entry"

    # -- disks

    def on_lost(self, name: str) -> None:
        """Require that ``name`` recovers everything that is committed now."""
        self._promises[name] = _Promises(_end(self.committed)[0], entries=self.committed)

    def on_rolled_back(self, name: str) -> None:
        """Release ``name`` from the promises on which no commit has relied."""
        promised = self._promises[name]
        promised.rolled_back = True
        kept = _common_prefix(promised.entries, self.committed)
        promised.forgotten = max(promised.forgotten, _end(kept))
        promised.entries = []
        promised.term = min(promised.term, _end(self.committed)[0])
        promised.votes = {t: x for t, x in promised.votes.items() if t <= promised.term}

    # -- clients

    def begin_read(self, member: Member, kind: str) -> Callable[[bool], None]:
        """Return the callback for a read that begins now."""
        staleness_s = STALENESS_S + _suspended_s(member) if kind == "bounded" else 0.0
        cutoff = max(0.0, self._cluster.now - staleness_s)
        required = next(index for at, index in reversed(self._commits) if at <= cutoff)
        term = member.term
        sent = len(self._confirmations)
        delivered = len(self._delivered)
        length = len(self._logs.get(term, ()))
        self.pending_reads[member] += 1

        def done(confirmed: bool) -> None:
            self.pending_reads[member] -= 1
            if not confirmed:
                return
            self.confirmed_reads += 1
            assert member.group.applied_index >= required, "stale read"
            if kind == "linearizable":
                nodes = [
                    name
                    for name, leader, each, message in self._confirmations[sent:]
                    if each == term and (name, leader, message) in self._delivered[delivered:]
                ]
                nodes.append(self._cluster.leaders[term])
                log = self._logs[term]
                in_effect = (self._configuration(log[:i]) for i in range(length, len(log) + 1))
                assert any(_is_quorum(nodes, x) for x in in_effect), "read confirmed by a minority"

        return done

    def check_outcomes(self) -> None:
        applied = Counter(_state(self.committed))
        for _, proposal in self.proposals:
            if proposal.outcome not in (None, ProposalOutcome.UNKNOWN):
                expected = int(proposal.outcome is ProposalOutcome.APPLIED)
                assert applied[proposal.payload[:ID_BYTES]] == expected, "wrong outcome"
