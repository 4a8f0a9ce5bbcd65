"""Fuzzer for the Raft replicas and the WAL of one node, with modeled peers.

A cluster needs seconds to produce one divergent log or failed write, so such events rarely
coincide in one. The modeled peers form a majority on their own, and can therefore change leaders
or commit entries in a single step. The node must keep every guarantee that it has sent them.

Runs with rollbacks test the restart check. The others disable it, because it would mask lost state.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from types import SimpleNamespace
from typing import Any, Final, cast

from msgspec.structs import replace

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.faults.disk import FAILING_CALLS
from jepsen_like.simulation.marks import Marks
from raftcache.raft import messages as wire
from raftcache.raft.clock import GroupClock
from raftcache.raft.group import RaftGroup
from raftcache.raft.log.configuration import Configuration, decode_configuration
from raftcache.raft.log.log_entries import COMMAND, CONFIGURATION, NO_OP
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from raftcache.raft.reads.rounds import ReadRounds
from raftcache.raft.repair.recovery import RecoveryPhase
from raftcache.raft.replication.batching import DispatchWindow
from raftcache.runtime.buggify import simulated
from raftcache.storage.group_log import GroupLog
from raftcache.storage.wal import WriteAheadLog
from tests.components.cases import assert_no_violation, run_cases
from tests.support.logs import discard_logs  # noqa: F401

STEPS: Final = 300
PEERS: Final = ("a", "b", "c", "d")
INITIAL: Final = Configuration(1, ("node", *PEERS))
OPTIONS: Final = RaftOptions(election_timeout_s=0.2, log_retention_bytes=2000, restart_wait_s=0)
PROPOSALS: Final = (b"1st!", b"2nd!", b"3rd!")

Entries = list[tuple[bytes, int]]
"""The command and the term of each log entry, starting at index 1."""


def _state(log: Entries) -> bytes:
    return b"".join(command[1:5] for command, _ in log if command[:1] == COMMAND)


def _configuration(log: Entries) -> Configuration:
    found = (decode_configuration(x) for x, _ in reversed(log) if x[:1] == CONFIGURATION)
    return next(found, INITIAL)


def _common_prefix(first: Entries, second: Entries) -> Entries:
    return [x for x, _ in takewhile(lambda x: x[0] == x[1], zip(first, second, strict=False))]


@dataclass
class _Leader:
    name: str
    term: int
    log: Entries
    commit: int


class _Machine:
    """A state machine that concatenates the first 4 bytes of each command."""

    applying = False

    def __init__(self, runtime: SimRuntime) -> None:
        self.state, self.clock = b"", GroupClock(runtime.now, 0.05)
        self.advance = lambda payload, decoded: True
        self.longest_apply_s, self.on_leadership = lambda: 0.0, lambda: None
        self.snapshot, self.discard = lambda: iter([b"=", self.state]), lambda: self.install(b"")

    def apply(self, index: int, payload: bytes, decoded: None) -> None:
        self.state += bytes(payload[:4])

    def snapshot_reader(self) -> SimpleNamespace:
        data = bytearray()
        return SimpleNamespace(add=data.extend, finish=lambda: bytes(data[1:]))

    def install(self, restored: bytes) -> None:
        self.state = restored


class _Group:
    """A replica, the leaders of all terms, and the guarantees that the replica has sent."""

    def __init__(self, number: int, rng: random.Random, rollbacks: bool) -> None:
        self.id, self.rng, self.rollbacks = number, rng, rollbacks
        self.forgotten = (0, 0)
        """Term and index of the last committed entry that was acknowledged before a rollback."""
        self.leaders = [_Leader("a", 1, [(NO_OP, 0), (NO_OP, 1)], 2)]
        self.acknowledged: Entries = []
        self.term = 0
        """Highest term in which the replica has voted or acknowledged entries."""
        self.votes: dict[int, str] = {}
        self.lost = True
        """Whether the replica has lost its data, and no majority has confirmed a leader since."""
        self.sent: dict[type, Any] = {}
        """The last message of each type that the replica has sent."""
        self.delayed: list[tuple[_Leader, wire.GroupMessage]] = []
        self.outcomes: list[tuple[bytes, ProposalOutcome]] = []
        """The outcomes that the replica has reported for ``PROPOSALS``."""

    def open(self, runtime: SimRuntime, wal: WriteAheadLog) -> None:
        """Start the replica from the contents of the disk."""
        network: Any = SimpleNamespace(
            node="node", runtime=runtime, batching=DispatchWindow(runtime)
        )
        self.connected = {*PEERS}
        network.send, network.connected = self._on_send, self.connected.__contains__
        network.connected_nodes = network.other_members = PEERS
        network.id_stored = network.incarnation_acked = network.may_bootstrap = True
        network.slack_s = 0.0
        self.rounds = network.read_rounds = ReadRounds(runtime, self._on_send)
        network.incarnations, network.incarnation_of = {}, lambda name: 1
        network.merge_incarnations = network.incarnations.update
        self.process = runtime.process
        self.promised_until = 0.0
        """The end of the last lease that this process has granted to a leader."""
        self.machine = cast(Any, _Machine(runtime))
        log = GroupLog.open(runtime, wal, self.id, f"/group-{self.id}")
        options = replace(OPTIONS, restart_wait_s=math.inf) if self.rollbacks else OPTIONS
        self.raft = RaftGroup(self.id, INITIAL, options, log, self.machine, network)

    def on_rollback(self) -> None:
        committed = self.leaders[-1].log[: self.leaders[-1].commit]
        if kept := _common_prefix(self.acknowledged, committed):
            self.forgotten = max(self.forgotten, (kept[-1][1], len(kept)))
        self.acknowledged = []

    def _on_send(self, name: str, message: Any) -> bool:
        if not self.process.alive:
            return False
        self.sent[type(message)] = message
        if isinstance(message, wire.Vote | wire.PreVoteGranted | wire.PreVote):
            assert not self.raft.recovery.active, f"{message} was sent during recovery"
        if isinstance(message, wire.PreVoteGranted | wire.PreVote):
            assert self.raft.runtime.now() >= self.promised_until, "election during a lease"
        if type(message) is wire.ReadRoundReply:
            ((_, term),) = message.confirmed
            assert term >= self.term and not self.lost, "a deposed leader was confirmed"
        elif type(message) is wire.Vote:
            assert self.votes.setdefault(message.term, name) == name, "two votes in a term"
            self.term = max(self.term, message.term)
        elif type(message) is wire.AppendReply and message.success:
            assert message.term >= self.term and not self.lost, "a deposed leader was acknowledged"
            entries = self.leaders[message.term - 1].log[: message.next_index - 1]
            assert self._has(entries), f"{message} covers entries that differ from the leader's"
            self.term = message.term
            self.acknowledged = max(self.acknowledged, entries, key=len)
        return True

    def _has(self, entries: Entries) -> bool:
        log = self.raft.log
        return len(entries) < log.first_index or log.term_at(len(entries)) == entries[-1][1]

    def check(self) -> None:
        """Compare the replica's log, state and configuration with the model."""
        raft, log, newest = self.raft, self.raft.log, self.leaders[-1]
        committed = newest.log[: raft.commit_index]
        assert raft.commit_index <= newest.commit and self._has(committed), "wrong entry committed"
        expected = _state(committed[: raft.applied_index])
        assert raft.fail_stop.stop or self.machine.state == expected, "wrong state"
        if not raft.recovery.active:
            assert not self.lost, "recovery ended without a confirmed leader"
            assert self._has(self.acknowledged), "acknowledged entry lost"
            assert log.term >= self.term or raft.restart_check.waiting, "term lost"
            assert log.voted_for or log.term not in self.votes or self.rollbacks, "vote lost"
            entries = self.leaders[log.last_term - 1].log[: log.last_index]
            # A recovery can store a committed configuration whose entry is not durable yet.
            known = newest.log[: min(newest.commit, log.configurations.committed.version + 1)]
            latest = max(map(_configuration, (entries, known)), key=lambda each: each.version)
            assert raft.voters == latest.voters, "wrong configuration in use"

    def elect(self) -> None:
        """Start a term whose leader has any log that includes the committed entries."""
        rng, last, term = self.rng, self.leaders[-1], len(self.leaders) + 1
        committed = last.log[: last.commit]
        log = rng.choice([x.log for x in self.leaders[-3:] if x.log[: last.commit] == committed])
        log = log[: rng.choice((last.commit, rng.randint(last.commit, len(log)), len(log)))]
        self.leaders.append(_Leader(rng.choice(PEERS), term, [*log, (NO_OP, term)], last.commit))
        rng.choice((self.request_vote, self.append, self.send_snapshot))()

    def request_vote(self) -> None:
        """Request a pre-vote and a vote for a candidate whose log is slightly older or newer."""
        rng, log, name = self.rng, self.raft.log, self.rng.choice(PEERS)
        term, before = rng.choice(self.leaders[-2:]).term, (log.term, log.voted_for)
        end = log.last_term + rng.randint(-1, 1), log.last_index + rng.randint(-1, 1)
        self.raft.on_message(name, wire.PreVote(self.id, log.term, end[1], end[0]))
        pre_vote = self.sent.pop(wire.PreVoteGranted, None)
        self.raft.on_message(name, wire.RequestVote(self.id, term, end[1], end[0], True))
        if pre_vote or (log.term, log.voted_for) == (term, name) != before:
            assert end >= (log.last_term, log.last_index), "vote for an outdated log"
            assert end >= self.forgotten, "vote for a log that lacks a forgotten entry"

    def _leader(self, commit_probability: float) -> _Leader:
        """Return the current leader or a deposed one, after extending its log."""
        rng, newest = self.rng, self.leaders[-1]
        leader = newest if rng.random() < 0.8 else rng.choice(self.leaders[-3:])
        for _ in range(rng.choice((0, 0, 1, 4))):
            command = COMMAND + rng.randbytes(rng.choice((4, 4, 100, 900)))
            if rng.random() < 0.2:
                voters = rng.sample(INITIAL.voters, len(INITIAL.voters))
                command = Configuration(len(leader.log), (*voters,)).encode()
            leader.log.append((command, leader.term))
        if leader is newest and rng.random() < commit_probability:
            leader.commit = rng.randint(leader.commit, len(leader.log))
        return leader

    def _deliver(self, leader: _Leader, message: wire.GroupMessage) -> None:
        if leader.term >= self.term:  # this leader may replace entries that it lacks
            self.acknowledged = _common_prefix(self.acknowledged, leader.log)
        self.raft.on_message(leader.name, message)

    def append(self) -> None:
        """Send a range of entries, which may leave a gap or overlap the replica's log."""
        rng, leader, log = self.rng, self._leader(0.3), self.raft.log
        start = rng.choice((self.raft.commit_index, log.last_index)) + rng.choice((0, 0, 0, -3, 1))
        start = min(max(1, start), len(leader.log))
        entries = leader.log[start : start + rng.choice((0, 1, 99, 99))]
        fields = leader.term, start, leader.log[start - 1][1], leader.commit, entries, 0
        self._deliver(leader, wire.Append(self.id, *fields))
        lease_ms = rng.choice((0, 0, 0, 600))
        self.sent.pop(wire.ReadRoundReply, None)
        checks = [(self.id, leader.term, lease_ms)]
        self.rounds.on_message(leader.name, wire.ReadRound(1, checks, []))
        if lease_ms and wire.ReadRoundReply in self.sent:
            self.promised_until = self.raft.runtime.now() + lease_ms / 1000

    def send_snapshot(self) -> None:
        """Send a snapshot, and sometimes delay its last chunks."""
        leader, offset = self._leader(1.0), 0
        log = leader.log[: leader.commit]
        header = self.id, leader.term, len(log), log[-1][1], log[-2][1], log[-1][0]
        rest = _configuration(log).encode(), True
        for data in (b"=", *filter(None, [_state(log)]), b""):
            chunk = wire.SnapshotChunk(*header, offset, data, not data, *rest)
            self.delayed.append((leader, chunk))
            offset += len(data)
        self.deliver_delayed()

    def deliver_delayed(self) -> None:
        while self.delayed and self.rng.random() < 0.85:
            self._deliver(*self.delayed.pop(0))

    def reply_to_recovery(self) -> None:
        """Send recovery replies from a majority, of which one may not confirm the leader."""
        self.raft.on_up(PEERS[0])
        leader, round_ = self.leaders[-1], self.sent[wire.RecoveryRequest].round
        known = _configuration(leader.log[: leader.commit]), _configuration(leader.log)
        reply = wire.RecoveryReply(self.id, round_, 0, leader.term, False, len(leader.log), *known)
        first, second = self.rng.sample([x for x in PEERS if x != leader.name], 2)
        invalid = (
            ("learner", reply),
            (first, replace(reply, round=round_ - 1)),
            (first, replace(reply, term=leader.term + 1)),
            (first, replace(reply, phase=RecoveryPhase.CATCHING_UP)),
        )
        valid = self.rng.random() < 0.5
        self.raft.on_message(*((first, reply) if valid else self.rng.choice(invalid)))
        self.raft.on_message(second, reply)
        self.raft.on_message(leader.name, replace(reply, leader=True))
        assert self.raft.recovery.ignores_messages != valid, "wrong recovery quorum"
        if valid:
            self.lost, self.acknowledged, self.term = False, [*leader.log], leader.term

    def reply_to_restart(self) -> None:
        """Send replies from some peers, of which only the first has the latest term and log."""
        leader = self.leaders[-1]
        for name in self.rng.sample(PEERS, self.rng.randint(2, len(PEERS))):
            term, index = (leader.term, len(leader.log)) if name == PEERS[0] else (1, 2)
            fields = RecoveryPhase.INTACT, term, False, index, INITIAL, INITIAL, term
            self.raft.on_message(name, wire.RecoveryReply(self.id, wire.RESTART_ROUND, *fields))

    def check_outdated_heartbeats(self) -> None:
        """Check that a heartbeat of an earlier term or index does not set the group clock."""
        raft, log = self.raft, self.raft.log
        if raft.leader is None or log.term_at(raft.commit_index - 1) != log.term:
            return
        raft.quiescence.on_interval(raft.runtime.now())
        for term, index in ((log.term - 1, log.last_index), (log.term, raft.commit_index - 1)):
            raft.on_message(raft.leader, wire.Heartbeat(self.id, term, index, 2**60))
        assert self.machine.clock.now_ms() < 2**60, "an outdated heartbeat set the group clock"

    def disconnect_leader(self) -> None:
        """Close the leader's connection until the next step."""
        self.connected.remove(self.leaders[-1].name)
        self.raft.on_down(self.leaders[-1].name)

    def step(self) -> None:
        raft = self.raft
        self.connected.update(PEERS)
        self.check_outdated_heartbeats()
        if raft.recovery.ignores_messages and self.rng.random() < 0.7:
            self.reply_to_recovery()
        if raft.restart_check.waiting and self.rng.random() < 0.5:
            self.reply_to_restart()
        weights = {
            self.append: 12,
            self.elect: 1 if raft.recovery.active else 3,
            self.request_vote: 4,
            self.send_snapshot: 1,
            self.deliver_delayed: 1,
            self.disconnect_leader: 1,
            raft.on_timer: 4,
            raft.log.request_snapshot: 1,
            raft.fail_stop.on_diverged: 0.2 * (raft.fail_stop.stop is None),
        }
        self.rng.choices([*weights], [*weights.values()])[0]()

    def lead_minority(self, scheduler: Scheduler) -> None:
        """Elect the replica, and check that it decides nothing while only one follower keeps up."""
        raft, rng, decided = self.raft, self.rng, list[Any]()
        inherited = self.leaders[raft.log.last_term - 1].log[: raft.log.last_index]
        self.connected.update(PEERS)
        raft.election.campaign()
        term, commit = raft.log.term, raft.commit_index
        raft.network.incarnations["b"] = 2  # this voter has restarted since its vote
        for name, age in (("a", 0), ("a", 0), ("b", 0), ("c", 1), ("learner", 0), ("d", 0)):
            assert not raft.is_leader, "leader elected without a majority"
            raft.on_message(name, wire.Vote(self.id, term - age, {}))
            scheduler.run(scheduler.now + 0.1)
        if not raft.accepts_proposals:
            return
        if rng.random() < 0.6:
            commit = raft.log.last_index
        for tick in range(16):
            for name in (*PEERS, "learner") if tick < 8 else ("a", "learner"):
                for age in (0, 1):
                    current = name in ("a", "learner") or age
                    index = raft.log.last_index if current else commit
                    raft.on_message(
                        name, wire.AppendReply(self.id, term - age, index + 1, True, False)
                    )
                    if check := self.sent.get(wire.ReadRound):
                        round_ = check.id + (not current)
                        reply = wire.ReadRoundReply(round_, [(self.id, term - age)], [])
                        self.rounds.on_message(name, reply)
            if tick == 1:
                for payload in PROPOSALS:
                    raft.propose(payload, None, partial(self._on_outcome, payload))
                raft.confirm_read(decided.append, lease=rng.random() < 0.5)
                raft.transfers.begin("b")
            assert tick != 7 or not raft.transfers.active, "a transfer did not time out"
            raft.on_timer()
            scheduler.run(scheduler.now + OPTIONS.election_timeout_s / 2)
        decided += self.outcomes
        assert raft.commit_index <= commit and not any(decided), f"a minority decided {decided}"
        assert wire.TimeoutNow not in self.sent, "leadership transferred to a lagging follower"
        assert not raft.is_leader, "a leader without a quorum did not step down"
        appended = [NO_OP, *(COMMAND + payload for payload in PROPOSALS)]
        log = inherited + [(command, term) for command in appended]
        if len(log) == raft.log.last_index:
            self._follow_successor(
                scheduler, log[: rng.randint(max(commit, len(inherited)), len(log))]
            )

    def _on_outcome(self, payload: bytes, outcome: ProposalOutcome, _result: None) -> None:
        self.outcomes.append((payload, outcome))

    def _follow_successor(self, scheduler: Scheduler, kept: Entries) -> None:
        """Commit ``kept`` under a new leader, and check the outcomes of the replica's proposals."""
        term = self.raft.log.term
        successor = _Leader("a", term + 1, [*kept, (NO_OP, term + 1)], len(kept) + 1)
        self.leaders[term - 1 :] = successor, successor  # the list is indexed by term
        self.delayed.clear()
        catch_up = self.rng.choice((self.append, self.send_snapshot))
        for _ in range(4):
            catch_up()
            scheduler.run(scheduler.now + 0.05)
        for payload, outcome in self.outcomes:
            committed = (COMMAND + payload, term) in kept
            expected = ProposalOutcome.APPLIED if committed else ProposalOutcome.NOT_APPLIED
            assert outcome in (expected, ProposalOutcome.UNKNOWN), f"{outcome}, expected {expected}"
        if self.raft.applied_index > len(kept):
            completed = sorted(payload for payload, _ in self.outcomes)
            assert completed == [*PROPOSALS], f"expected one outcome per proposal: {self.outcomes}"


def _fuzz(scheduler: Scheduler, marks: Marks, rollbacks: bool) -> None:
    rng, disk = scheduler.make_rng("steps"), SimDisk(scheduler.make_rng("disk"))
    groups = [_Group(number, rng, rollbacks) for number in range(rng.randint(1, 2))]
    copies: list[dict[str, bytes]] = []

    def start() -> SimRuntime:
        disk.heal()
        runtime = SimRuntime(scheduler, Network(scheduler), disk, "node")
        wal = WriteAheadLog.open(runtime, "/log")
        wal.segments.segment_bytes = 4096
        for group in groups:
            group.open(runtime, wal)
            group.check()
        disk.flaky = rng.choice((0.0, 0.4, 0.4))
        disk.errors["fdatasync"] = rng.choice((0, 1))
        return runtime

    def rare_events() -> int:
        return disk.failures + sum(len(group.votes) for group in groups)

    def run_until_rare_event(seconds: float) -> bool:
        before = rare_events()
        return scheduler.run_until(lambda: rare_events() > before, scheduler.now + seconds)

    # After a vote or a failed write, steps are short and crashes are likely.
    runtime, risk = start(), 0.0
    for _ in range(STEPS):
        group = rng.choice(groups)
        runtime.call_soon(group.step)
        durations = (0.001, 0.002) if risk > 0.1 else (0.0, 0.0, 0.001, 0.003, 0.01, 0.1)
        risk = 0.25 if run_until_rare_event(rng.choice(durations)) else max(0.03, 0.8 * risk)
        scheduler.run(scheduler.now)
        assert_no_violation(scheduler)
        group.check()
        if rng.random() < 0.03:
            # A failed read of a log entry aborts the process by design.
            disk.errors[rng.choice([x for x in FAILING_CALLS if x != "read"])] += 1
        elif rng.random() < 0.01:
            disk.free_bytes = 0
        if rollbacks and rng.random() < 0.1:
            copies.append(disk.contents())
        if rng.random() < risk:
            runtime.process.crash(rng.random() < 0.6)
            if rng.random() < 0.05:
                disk.wipe()
                copies.clear()
                for group in groups:
                    group.lost = True
            elif copies and rng.random() < 0.5:
                disk.restore(rng.choice(copies[-3:]))
                for group in groups:
                    group.on_rollback()
            runtime, risk = start(), 0.0
    disk.heal()
    marks.suspended = True
    scheduler.run(scheduler.now + 1.0)
    for group in groups:
        log = group.raft.log
        assert log.disk_writable and log.durable_index == log.last_index, "the WAL did not resume"
        if not (group.raft.recovery.active or rollbacks):
            group.lead_minority(scheduler)


def _case(rng: random.Random, rollbacks: bool = False) -> None:
    scheduler = Scheduler(rng.getrandbits(32))
    marks = Marks(rng.getrandbits(32), 0.3, lambda: scheduler.now)
    marks.boosted = {"segment ended early": 0.2, "block of one entry": 0.3}
    with simulated(marks):
        _fuzz(scheduler, marks, rollbacks)
    assert_no_violation(scheduler)


def test_replica_keeps_its_guarantees_under_dense_faults() -> None:
    run_cases(_case, 50)


def test_replica_keeps_its_guarantees_if_its_disk_is_rolled_back() -> None:
    run_cases(partial(_case, rollbacks=True), 20)
