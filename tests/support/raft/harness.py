"""Deterministic test harness for Raft groups, with explicit control over message delivery.

``RaftCluster`` runs real ``RaftGroup`` instances on virtual time and simulated disks. Messages wait
in one FIFO queue per direction, as on a connection, until the test releases them: ``deliver``
delivers specific messages, and ``run_for`` advances time and delivers everything. Each test
therefore describes one exact schedule of partitions, delays and crashes.

The harness always checks these invariants: no two replicas apply different commands at the same
index, no state goes backward, no term has two leaders, and no callback raises. With
``allow_violations``, the cluster continues after a violation and records it in ``violations``.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network as SimNetwork
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.short_logs import limit_log
from raftcache.raft import messages as wire
from raftcache.raft.clock import GroupClock
from raftcache.raft.group import RaftGroup
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from raftcache.raft.reads.rounds import ReadRounds
from raftcache.raft.repair.recovery import reply_without_replica
from raftcache.raft.replication.batching import DispatchWindow
from raftcache.storage.group_log import GroupLog
from raftcache.storage.wal import WriteAheadLog

STEP_S = 0.001
"""Virtual time per network hop in ``run_for``."""
GROUP = 7


class ShortLog(RaftOptions, frozen=True):
    """Options with a log limit, which stands in for the memory reserve of a node."""

    max_log_bytes: int = 200


TINY_LOG = ShortLog()


class ListMachine:
    """A state machine whose state is the list of applied commands."""

    def __init__(self, cluster: RaftCluster, clock: GroupClock) -> None:
        self.state: list[bytes] = []
        self.index = 0
        self.clock = clock
        self._cluster = cluster

    def apply(self, index: int, payload: bytes | memoryview, decoded: Any) -> tuple[int, Any]:
        command = bytes(payload)
        if index <= self.index:
            self._cluster.record_violation(f"applied twice: {index} after {self.index}")
        agreed = self._cluster.applied_commands.setdefault(index, command)
        if agreed != command:
            self._cluster.record_violation(
                f"two commands at index {index}: {agreed!r} and {command!r}"
            )
        self.index = index
        self.state.append(command)
        return index, decoded

    def snapshot(self) -> Iterator[bytes]:
        data = msgspec.msgpack.encode((self.index, self.state))
        return iter([data[i : i + 64] for i in range(0, len(data), 64)])

    applying = False

    def advance(self, payload: bytes | memoryview, decoded: Any) -> bool:
        return True

    def on_leadership(self) -> None:
        """Do nothing. ``Member`` replaces this method to track leaders."""

    def discard(self) -> None:
        self.state = []

    def derived_state(self) -> bytes:
        return b""

    def snapshot_reader(self) -> ListSnapshotReader:
        return ListSnapshotReader()

    def install(self, restored: tuple[int, list[bytes]]) -> None:
        if restored[0] < self.index:
            self._cluster.record_violation(
                f"state regressed from index {self.index} to {restored[0]}"
            )
        self.index = restored[0]
        self.state = list(restored[1])


class ListSnapshotReader:
    """Snapshot reader for ``ListMachine``."""

    def __init__(self) -> None:
        self.data = b""

    def add(self, data: bytes) -> None:
        self.data += data

    def finish(self) -> tuple[int, list[bytes]]:
        try:
            return msgspec.msgpack.decode(self.data, type=tuple[int, list[bytes]])
        except msgspec.MsgspecError as error:
            raise ValueError(str(error)) from error


class Proposal:
    """Proposal callback that records the outcome, which is None while the proposal is pending."""

    def __init__(self, payload: bytes) -> None:
        self.payload = payload
        self.outcome: ProposalOutcome | None = None
        self.result: Any = None

    def __call__(self, outcome: ProposalOutcome, result: Any) -> None:
        assert self.outcome is None, f"{self.payload!r} completed twice"
        self.outcome = outcome
        self.result = result


class Read:
    """Read callback that records the result.

    ``confirmed`` is None while the read is pending. ``seen`` is the state that the read would have
    returned.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self.confirmed: bool | None = None
        self.seen: list[bytes] = []

    def __call__(self, confirmed: bool) -> None:
        assert self.confirmed is None, "a read completed twice"
        self.confirmed = confirmed
        self.seen = list(self._member.machine.state)


class Member:
    """One incarnation of a node with its replica of the group. Also implements ``Network``."""

    def __init__(self, cluster: RaftCluster, name: str) -> None:
        self.cluster = cluster
        self.name = self.node = name
        self.runtime = cluster.make_runtime(name)
        self.incarnation = self.runtime.process.incarnation
        self.incarnations: dict[str, int] = {}
        self.incarnation_acked = self.may_bootstrap = self.id_stored = True
        self.slack_s = 0.0
        self.first_term = 1
        self.other_members = tuple(other for other in cluster.names if other != name)
        self.batching = DispatchWindow(self.runtime)
        self.read_rounds = ReadRounds(self.runtime, self.send)
        self.target_voters: tuple[str, ...] | None = None
        """Voter set that this node moves the group toward while it is the leader."""
        self.has_replica = False
        """Whether this node has a replica."""
        if name in cluster.voters or cluster.disks[name].contents():
            self.make_replica()
        self.runtime.call_soon(self._timer)

    def make_replica(self) -> None:
        cluster = self.cluster
        self.has_replica = True
        self.raft_log = cluster.make_log(self.runtime)
        self.clock = GroupClock(self.runtime.now, cluster.options.max_clock_drift)
        self.machine = cluster.machine_type(cluster, self.clock)
        self.machine.on_leadership = self._on_leadership  # type: ignore[method-assign]
        expected = Configuration(0, cluster.voters)
        options = cluster.options
        if self.name in cluster.lease_s:
            options = msgspec.structs.replace(options, lease_s=cluster.lease_s[self.name])
        self.group = RaftGroup(GROUP, expected, options, self.raft_log, self.machine, self)
        if isinstance(cluster.options, ShortLog):
            limit_log(self.group, cluster.options.max_log_bytes)

    def delete_replica(self) -> None:
        """Delete the replica, as ``ReplicaManager`` does in a diskless cluster."""
        self.has_replica = False
        self.group.close()

    def _timer(self, heartbeat_due: bool = True) -> None:
        if self.has_replica:
            if heartbeat_due:
                self.group.quiescence.on_interval(self.runtime.now())
            if self.name in self.cluster.readers:
                self.group.leases.use()
            self.group.on_timer()
            self.cluster.after_timer(self)
            self.group.reconfiguration.advance(self.target_voters)
        self.runtime.call_later(
            self.cluster.options.heartbeat_s / 2, self._timer, not heartbeat_due
        )

    def _on_leadership(self) -> None:
        if self.group.is_leader:
            leader = self.cluster.leaders.setdefault(self.group.log.term, self.name)
            if leader != self.name:
                self.cluster.record_violation(
                    f"two leaders in term {self.term}: {leader} and {self.name}"
                )

    def send(self, node: str, message: wire.Message) -> bool:
        return self.cluster.post(self.name, node, message)

    def receive(self, node: str, message: wire.Message) -> None:
        """Deliver a message from ``node``. Without a replica, behave like ``ReplicaManager``."""
        if isinstance(message, wire.ReadMessage):
            self.read_rounds.on_message(node, message)
        elif self.has_replica:
            self.group.on_message(node, message)  # type: ignore[arg-type]
        elif isinstance(message, wire.RecoveryRequest):
            self.send(node, reply_without_replica(message, Configuration()))
        elif isinstance(message, wire.Append | wire.SnapshotChunk):
            self.make_replica()

    def on_up(self, node: str) -> None:
        if self.has_replica:
            self.group.on_up(node)

    def on_down(self, node: str) -> None:
        if self.has_replica:
            self.group.on_down(node)

    @property
    def connected_nodes(self) -> list[str]:
        return [node for node in self.other_members if self.connected(node)]

    def connected(self, node: str) -> bool:
        return self.cluster.is_connected(self.name, node)

    def is_loading(self, node: str) -> bool:
        return node in self.cluster.loading

    def incarnation_of(self, node: str) -> int:
        return self.cluster.members[node].incarnation if self.connected(node) else 0

    def merge_incarnations(self, incarnations: dict[str, int]) -> None:
        for node, incarnation in incarnations.items():
            if node != self.name:
                self.incarnations[node] = max(incarnation, self.incarnations.get(node, 0))

    # -- convenience accessors

    @property
    def is_leader(self) -> bool:
        return self.has_replica and self.group.is_leader

    @property
    def voters(self) -> str:
        """Voters of the configuration in effect, as a string."""
        return "".join(self.group.voters) if self.has_replica else ""

    @property
    def term(self) -> int:
        return self.group.log.term

    @property
    def commit(self) -> int:
        return self.group.commit_index

    @property
    def log(self) -> list[tuple[int, bytes]]:
        """(term, payload) of every retained entry, including no-ops."""
        return [(term, command[1:]) for command, _, term in self.raft_log.entries]

    @property
    def state(self) -> list[bytes]:
        return self.machine.state

    def propose(self, *payloads: bytes) -> list[Proposal]:
        proposals = [Proposal(payload) for payload in payloads]
        for proposal in proposals:
            self.group.propose(proposal.payload, None, proposal)
        self.cluster.run_pending()
        return proposals

    @property
    def is_holder(self) -> bool:
        return self.has_replica and self.group.leases.valid

    def use_lease(self) -> bool:
        """Return whether the lease covers a read, which every unapplied entry may affect."""
        last = self.commit if self.is_leader else self.raft_log.last_index
        return self.group.leases.use() and self.group.applied_index == last

    def read(self) -> Read:
        read = Read(self)
        self.group.confirm_read(read)
        self.cluster.run_pending()
        return read

    def read_local(self) -> Read:
        """Start a linearizable read on this replica, whether it is the leader or a follower."""
        read = Read(self)
        self.group.confirm_local_read(read)
        self.cluster.run_pending()
        return read

    def read_bounded(self, max_staleness_s: float) -> Read:
        read = Read(self)
        self.group.confirm_bounded_read(max_staleness_s, read)
        self.cluster.run_pending()
        return read


class RaftCluster:
    """A simulated Raft group whose nodes are initially running and connected.

    Args:
        names: One letter per node, for example ``"abc"``.
        voters: Initial voters. Defaults to all nodes.
        rates: Clock rate of each node whose clock drifts.
        lease_s: Lease duration of each node that differs from ``options``.
        machine_type: State machine to replicate.
    """

    def __init__(
        self,
        names: str = "abc",
        *,
        voters: str = "",
        durable: bool = False,
        options: RaftOptions | None = None,
        seed: int = 1,
        start: bool = True,
        allow_violations: bool = False,
        rates: Mapping[str, float] | None = None,
        lease_s: Mapping[str, float] | None = None,
        machine_type: type[ListMachine] = ListMachine,
    ) -> None:
        self.machine_type = machine_type
        self.allow_violations = allow_violations
        self.violations: list[str] = []
        """Descriptions of the invariant violations so far."""
        self.rates = rates or {}
        self.lease_s = lease_s or {}
        self.readers = ""
        """The nodes that keep requesting a read lease."""
        self.names = tuple(names)
        self.voters = tuple(voters or names)
        self.durable = durable
        self.options = options or RaftOptions()
        self.scheduler = Scheduler(seed)
        self.network = SimNetwork(self.scheduler)
        self.disks = {name: SimDisk(self.scheduler.make_rng(f"disk/{name}")) for name in names}
        self.applied_commands: dict[int, bytes] = {}
        self.leaders: dict[int, str] = {}
        self.queues: dict[tuple[str, str], deque[wire.Message]] = {
            (x, y): deque() for x in names for y in names if x != y
        }
        self.loading: set[str] = set()
        """The stopped nodes that report that they are loading their data."""
        self.held: set[tuple[str, str]] = set()
        """(source, target) directions in which ``run_for`` holds messages back."""
        self.sent: list[tuple[str, str, wire.Message]] = []
        """All messages sent so far, in order."""
        self._connections: set[frozenset[str]] = set()
        self._half_closed: set[tuple[str, str]] = set()
        self.members: dict[str, Member] = {}
        if start:
            for name in names:
                self.start(name)

    def __getitem__(self, name: str) -> Member:
        return self.members[name]

    @property
    def now(self) -> float:
        return self.scheduler.now

    # -- processes

    def make_runtime(self, name: str) -> SimRuntime:
        rate = self.rates.get(name, 1.0)
        return SimRuntime(self.scheduler, self.network, self.disks[name], name, rate)

    def make_log(self, runtime: SimRuntime) -> Log:
        if not self.durable:
            return Log()
        wal = WriteAheadLog.open(runtime, "/data/log")
        return GroupLog.open(runtime, wal, GROUP, "/data/group")

    def start(self, name: str, *, connect: bool = True) -> Member:
        """Start a new incarnation of ``name``, connected to all running nodes if ``connect`` is
        set.
        """
        member = self.members[name] = Member(self, name)
        if connect:
            for other in self.members:
                if other != name:
                    self.connect(name, other)
        self.run_pending()
        return member

    def crash(self, name: str, *, power: bool = False) -> None:
        """Kill the process, dropping its connections and in-flight messages."""
        member = self.members.pop(name)
        member.runtime.process.crash(power)
        for other in list(self.members):
            self.disconnect(name, other)

    # -- connections

    def is_connected(self, name: str, other: str) -> bool:
        """Return whether ``name`` considers its connection to ``other`` to be up."""
        return (
            frozenset((name, other)) in self._connections and (name, other) not in self._half_closed
        )

    def connect(self, name: str, other: str) -> None:
        """Open a new connection, closing any existing one first."""
        self.disconnect(name, other)
        self._connections.add(frozenset((name, other)))
        for first, second in ((name, other), (other, name)):
            self.members[first].merge_incarnations({second: self.members[second].incarnation})
        self.members[name].on_up(other)
        self.members[other].on_up(name)
        self.run_pending()

    def disconnect(self, name: str, other: str) -> None:
        """Close the connection, notifying both ends and dropping in-flight messages."""
        pair = frozenset((name, other))
        self._half_closed -= {(name, other), (other, name)}
        if pair in self._connections:
            self._connections.remove(pair)
            self.queues[name, other].clear()
            self.queues[other, name].clear()
            for first, second in ((name, other), (other, name)):
                if first in self.members:
                    self.members[first].on_down(second)
            self.run_pending()

    def disconnect_one_side(self, name: str, other: str) -> None:
        """Close the connection on the side of ``name`` without notifying ``other``."""
        self._half_closed.add((name, other))
        self.queues[name, other].clear()
        self.queues[other, name].clear()
        self.members[name].on_down(other)
        self.run_pending()

    def isolate(self, name: str) -> None:
        """Hold all messages to and from ``name`` without closing any connection."""
        self.held |= {pair for pair in self.queues if name in pair}

    def heal(self) -> None:
        """Release all held messages and reopen closed connections."""
        self.held.clear()
        for name in self.members:
            for other in self.members:
                if name < other and not self.is_connected(name, other):
                    self.connect(name, other)

    def reconnect(self, name: str) -> None:
        """End the isolation of ``name`` with new connections, dropping the held messages."""
        self.held -= {pair for pair in self.queues if name in pair}
        for other in self.members:
            if other != name:
                self.connect(name, other)

    # -- messages

    def post(self, source: str, target: str, message: wire.Message) -> bool:
        if not self.is_connected(source, target) or target not in self.members:
            return False
        if (target, source) in self._half_closed:
            return True
        # Encode and decode the message, so that nodes share no objects.
        self.sent.append((source, target, message))
        self.queues[source, target].extend(
            wire.decode_messages(wire.encode_body([message]))  # type: ignore[arg-type]
        )
        return True

    def deliver(self, source: str, target: str, count: int | None = None) -> int:
        """Deliver the oldest ``count`` queued messages, or by default all that are queued now."""
        queue = self.queues[source, target]
        for done in range(len(queue) if count is None else count):
            if not queue:
                return done
            message = queue.popleft()
            self.members[target].receive(source, message)
            self.run_pending()
        return len(queue) if count is None else count

    def pending(self, source: str, target: str, kind: type | None = None) -> list[Any]:
        """Return the queued messages in one direction, optionally only those of type ``kind``."""
        return [m for m in self.queues[source, target] if kind is None or isinstance(m, kind)]

    def drop(self, source: str, target: str, kind: type | None = None) -> list[Any]:
        """Drop and return the queued messages in one direction, optionally only of type
        ``kind``.
        """
        dropped = self.pending(source, target, kind)
        kept = [m for m in self.queues[source, target] if m not in dropped]
        self.queues[source, target] = deque(kept)
        return dropped

    def count_sent(self, source: str, target: str, kind: type) -> int:
        return sum(s == source and t == target and isinstance(m, kind) for s, t, m in self.sent)

    # -- time

    def run_pending(self) -> None:
        """Run all callbacks that are due now, without advancing time."""
        self.scheduler.run(self.scheduler.now)
        self.check()

    def after_timer(self, member: Member) -> None:
        """Observe a replica between its timer, which may commit, and a change of its voters."""

    def record_violation(self, description: str) -> None:
        """Record an invariant violation."""
        self.violations.append(description)

    def check(self) -> None:
        violations = self.scheduler.violations
        self.violations += [str(violation) for violation in violations]
        violations.clear()
        assert self.allow_violations or not self.violations, "\n".join(self.violations)

    def pass_time(self, seconds: float) -> None:
        """Advance time and run timers without delivering messages."""
        self.scheduler.run(self.scheduler.now + seconds)
        self.check()

    def hop(self) -> None:
        """Deliver all queued messages that are not held, and advance time by ``STEP_S``."""
        for pair in [pair for pair in self.queues if pair not in self.held]:
            if pair[1] in self.members and self.queues[pair]:
                self.deliver(*pair)
        self.pass_time(STEP_S)

    def run_for(self, seconds: float) -> None:
        """Advance time by ``seconds`` while delivering messages."""
        for _ in range(round(seconds / STEP_S)):
            self.hop()

    def until(self, predicate: Callable[[], bool], limit_s: float = 10.0) -> float:
        """Run until ``predicate`` is true, and return the elapsed virtual time in seconds."""
        started = self.now
        while not predicate():
            assert self.now - started < limit_s, f"condition not met within {limit_s} s"
            self.hop()
        return self.now - started

    # -- cluster-wide helpers

    @property
    def leader(self) -> Member | None:
        """The node that considers itself leader in the highest term, if any."""
        leaders = [m for m in self.members.values() if m.is_leader]
        return max(leaders, key=lambda m: m.term, default=None)

    def elect(self, name: str | None = None) -> Member:
        """Wait for a ready leader, and transfer leadership to ``name`` if it is given."""
        self.until(lambda: self.leader is not None and self.leader.group.leader_ready)
        leader = self.leader
        assert leader is not None
        if name is not None and leader.name != name:
            leader.group.transfers.begin(name)
            self.until(lambda: self[name].is_leader and self[name].group.leader_ready)
            leader = self[name]
        self.run_for(0.06)
        return leader

    def write(self, name: str, *payloads: bytes) -> list[Proposal]:
        """Propose ``payloads`` on ``name`` and wait until all are applied there."""
        proposals = self[name].propose(*payloads)
        self.until(lambda: all(p.outcome is not None for p in proposals))
        assert all(p.outcome is ProposalOutcome.APPLIED for p in proposals), [
            p.outcome for p in proposals
        ]
        return proposals

    def take_leases(self, names: str) -> None:
        """Make ``names`` the readers, and wait until all of them have a lease."""
        self.readers = names
        self.until(lambda: all(self[name].is_holder for name in names))

    def set_target_voters(self, voters: str) -> None:
        """Have any leader reconfigure toward ``voters``. An empty string cancels the change."""
        for member in self.members.values():
            member.target_voters = tuple(voters) or None

    def change_voters(self, voters: str) -> Member:
        """Reconfigure the group to ``voters``, wait for completion, and return the leader."""

        def done() -> bool:
            leader = self.leader
            return bool(
                leader and leader.voters == voters and leader.group.reconfiguration.can_change
            )

        self.set_target_voters(voters)
        self.until(done)
        self.set_target_voters("")
        return self.elect()

    def converge(self, limit_s: float = 10.0) -> None:
        """Wait until every running voter has applied the leader's entire log."""
        self.until(self._is_converged, limit_s)

    def _is_converged(self) -> bool:
        leader = self.leader
        if leader is None:
            return False
        voters = [self[name] for name in leader.group.voters if name in self.members]
        last = leader.raft_log.last_index
        return all(x.has_replica and (x.commit, x.state) == (last, leader.state) for x in voters)


def outcomes(proposals: Sequence[Proposal]) -> list[ProposalOutcome | None]:
    return [proposal.outcome for proposal in proposals]


def command(payload: bytes) -> bytes:
    """Return the log entry command for a proposal."""
    return COMMAND + payload
