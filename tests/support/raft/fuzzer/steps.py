"""The steps of the Raft fuzzer.

A step that is impossible, or outside the fault model, does nothing. Any part of a script is
therefore a valid script. The fault model is that of ``docs/concepts/failure-modes.md``: a majority
of each configuration keeps its data, and at most one node has an outdated disk.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.marks import Marks
from raftcache.config.tuning import MAX_LEASE_S
from raftcache.raft import messages as wire
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import COMMAND
from raftcache.raft.replication.progress import PROBE, REPLICATE, SNAPSHOT
from raftcache.storage.group_log import GroupLog
from raftcache.storage.wal import WriteAheadLog
from tests.support.raft.fuzzer.invariants import ID_BYTES, STALENESS_S, Checker
from tests.support.raft.harness import (
    GROUP,
    ListMachine,
    Member,
    Proposal,
    RaftCluster,
    ShortLog,
)

READS: Final = ("linearizable", "linearizable", "lease", "bounded")
EVENTS: Final[dict[str, Callable[[Member], object]]] = {
    "vote": lambda x: (x.term, x.raft_log.voted_for),
    "leader": lambda x: x.is_leader and x.term,
    "append": lambda x: (x.raft_log.last_term, x.raft_log.last_index),
    "commit": lambda x: x.commit,
    "voters": lambda x: x.voters,
    "snapshot": lambda x: (x.group.snapshots.installing, x.group.installed_index),
    "learner": lambda x: x.group.reconfiguration.learner,
    "recovery": lambda x: (x.group.may_vote, x.group.recovery.ignores_messages),
    "idle": lambda x: x.group.quiescence.index,
    "lease": lambda x: x.is_holder,
    "nothing": lambda x: None,
}
"""An event is a change of one of these values on any replica, other than to a false value."""
_BOOSTS: Final = (
    "entries applied later",
    "append of one entry",
    "block of one entry",
    "segment ended early",
    "log fully trimmed",
)


class _Machine(ListMachine):
    def apply(self, index: int, payload: bytes | memoryview, decoded: Any) -> tuple[int, Any]:
        return super().apply(index, payload[:ID_BYTES], decoded)


class _Runtime(SimRuntime):
    """A runtime whose disk calls wait in ``syncs``."""

    syncs: deque[Callable[[], None]]

    def _complete(self, job: int, future: asyncio.Future[Any]) -> None:
        self.syncs.append(partial(super()._complete, job, future))


def _open_logs(runtime: SimRuntime) -> list[GroupLog]:
    """Return the group's log, and that of a *neighbor* that shares its WAL."""
    wal = WriteAheadLog.open(runtime, "/log")
    wal.segments.segment_bytes = 4096
    return [GroupLog.open(runtime, wal, group, f"/{group}") for group in (GROUP, GROUP + 1)]


class SteppedCluster(RaftCluster):
    """A group whose size, options, readers and kind of data loss follow from ``seed``."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        names = "abcde"[: rng.choice((3, 3, 4, 5, 5, 5))]
        durable = rng.random() < 0.8
        self.outdated_node = rng.choice(names) if durable and rng.random() < 0.4 else None
        """The only node that may lose data, if any may be rolled back."""
        options = ShortLog(
            heartbeat_s=0.08,
            election_timeout_s=0.3,
            # The restart check masks lost promises, so some runs disable it.
            restart_wait_s=math.inf if self.outdated_node else rng.choice((0, 0, 0.5)),
            max_log_bytes=rng.choice((30, 1000, 100_000)),
            max_append_bytes=rng.choice((1, 200, 100_000)),
            snapshot_window_bytes=rng.choice((64, 100_000)),
        )
        super().__init__(
            names,
            voters=names[: rng.choice((2, 3, 3, 4, 5, 5))],
            durable=durable,
            options=options,
            seed=seed,
            start=False,
            rates={name: 1 + rng.choice((0, options.max_clock_drift)) for name in names},
            lease_s={name: rng.choice((0.1, 0.15, MAX_LEASE_S)) for name in names},
            machine_type=_Machine,
        )
        self.readers = "".join(rng.sample(names, rng.choice((0, 0, 0, 1, 1, 2, len(names)))))
        self.marks = Marks(seed, rng.choice((0.0, 0.01, 0.2)), lambda: self.now)
        self.marks.boosted = {name: 0.5 for name in _BOOSTS if rng.random() < 0.4}
        self.checker = Checker(self)
        self.syncs: dict[str, deque[Callable[[], None]]] = {}
        self.stalled: set[str] = set()
        self.target = ""
        self.last_active = names[0]
        """The node on which the last awaited event occurred."""
        self.majority_lost = False
        self._intact: set[str] = set()
        """Nodes with a complete replica, whether they are running or not."""
        self._neighbors: dict[str, GroupLog] = {}
        self._copy: dict[str, bytes] = {}
        self._grants: list[tuple[str, str, wire.Message]] | None = None
        """The grants of read leases since ``withhold_grants``."""
        self._audit_probability = rng.choice((0.0, 0.0, 0.1, 0.4))
        self._read_probability = rng.choice((0.0, 0.0, 0.12))
        self._lateness = rng.choice((0.0, 0.1, 0.3))
        """Probability that a timer overtakes the pending messages and syncs in ``wait``."""
        for disk in self.disks.values():
            disk.sync_seconds = disk.healthy_sync_seconds = (0.0, 0.0)

    # -- RaftCluster

    def make_runtime(self, name: str) -> SimRuntime:
        runtime = _Runtime(self.scheduler, self.network, self.disks[name], name, self.rates[name])
        runtime.syncs = self.syncs[name] = deque()
        runtime.on_abort = lambda error: self.record_violation(repr(error))
        return runtime

    def make_log(self, runtime: SimRuntime) -> Log:
        if not self.durable:
            return Log()
        log, self._neighbors[runtime.process.name] = _open_logs(runtime)
        return log

    def post(self, source: str, target: str, message: wire.Message) -> bool:
        if self._grants is not None and type(message) is wire.LeaseGrant:
            self._grants.append((source, target, message))
            return True
        if not super().post(source, target, message):
            return False
        self.checker.on_send(self[source], target, message)
        return True

    def check(self) -> None:
        super().check()
        replicas = self.replicas
        for member in replicas:
            self.checker.check(member)
            group = member.group
            if group.recovery.active or group.fail_stop.stop:
                self._intact.discard(member.name)
            elif not group.restart_check.active:
                self._intact.add(member.name)
        self.checker.check_leases(replicas)

    def after_timer(self, member: Member) -> None:
        if member.is_leader:
            self.checker.check(member)

    def hop(self) -> None:
        """Deliver one frame or complete one sync. If there is neither, fire the next timer."""
        if not self._advance():
            self.timer()

    @property
    def replicas(self) -> list[Member]:
        return [member for member in self.members.values() if member.has_replica]

    def _running(self, names: str) -> list[Member]:
        return [x for x in self.replicas if x.name in names and x.runtime.process.runnable]

    def _advance(self) -> bool:
        links = [x for x, queue in self.queues.items() if queue and x not in self.held]
        links = [x for x in links if self[x[1]].runtime.process.runnable]
        disks = [x for x in self.members if self.syncs[x] and x not in self.stalled]
        if not (links or disks):
            return False
        chosen = self.rng.choice([*links, *disks])
        if isinstance(chosen, str):
            self.sync(chosen)
        else:
            self.deliver(*chosen, self.rng.choice((1, None)))
        return True

    # -- time

    def timer(self) -> None:
        """Fire the next timer."""
        now = self.now
        self.scheduler.run_until(lambda: self.now > now, now + 1.0)
        self.run_pending()

    def proceed(self, count: int) -> None:
        """Deliver frames and complete syncs, up to ``count`` in all, while no time passes."""
        while count and self._advance():
            count -= 1
            self._add_load()

    def _add_load(self) -> None:
        if self.rng.random() < self._read_probability:
            name = self.rng.choice(
                [*self.names, *[x.name for x in self.replicas if x.is_leader] * 4]
            )
            self.read(name, self.rng.choice(READS))
            self.run_pending()

    def wait(self, event: str, milliseconds: int) -> None:
        """Run until one of the ``EVENTS`` occurs, for a limited time."""
        value = EVENTS[event]
        deadline = self.now + milliseconds / 1000
        before = {member: value(member) for member in self.replicas}
        while True:
            is_late = self.now < deadline and self.rng.random() < self._lateness
            if is_late or not self._advance():
                if self.now >= deadline:
                    return
                self.timer()
            self._add_load()
            for member, old in before.items():
                if (new := value(member)) and new != old:
                    self.last_active = member.name
                    return

    def pause(self, name: str) -> None:
        for member in self._running(name):
            member.runtime.process.pause()

    def suspend(self, name: str, event: str, milliseconds: int) -> None:
        """Stop a machine, including its monotonic clock, for the duration of a ``wait``."""
        for member in self._running(name):
            process = member.runtime.process
            began_at = self.now
            process.pause()
            self.wait(event, milliseconds)
            process.clock.discount(self.now - began_at)
            process.resume()

    def time_out(self, name: str) -> None:
        """Start an election, as if a quorum had granted pre-votes."""
        for member in self._running(name):
            group = member.group
            if group.may_vote and not group.is_leader:
                group.election.campaign()

    # -- network

    def deliver(self, source: str, target: str, count: int | None = 1) -> int:
        """Deliver up to ``count`` messages in one tick."""
        queue = self.queues[source, target]
        if not (queue and self[target].runtime.process.runnable):
            return 0
        count = min(len(queue), count or len(queue))
        for _ in range(count):
            self.checker.receive(self[target], source, queue.popleft())
        self.run_pending()
        return count

    def delay(self, source: str, target: str) -> None:
        """Move the next message behind the others, and hold them all."""
        self.queues[source, target].rotate(-1)
        self.hold(source, target)

    def hold(self, source: str, target: str) -> None:
        self.held.add((source, target))

    def discard(self, source: str, target: str) -> None:
        if queue := self.queues[source, target]:
            queue.popleft()

    def duplicate(self, source: str, target: str) -> None:
        if queue := self.queues[source, target]:
            queue.append(queue[0])

    def withhold_grants(self) -> None:
        self._grants = self._grants or []

    def release_grants(self) -> None:
        """Send the withheld grants, on whatever connections exist now."""
        grants = self._grants or []
        self._grants = None
        for grant in grants:
            self.post(*grant)

    def partition(self, names: str) -> None:
        self.held = {(x, y) for x, y in self.queues if (x in names) != (y in names)}

    def unplug(self, name: str) -> None:
        for other in self.members:
            self.disconnect(name, other)

    def close(self, name: str, other: str) -> None:
        if self.is_connected(name, other):
            self.disconnect_one_side(name, other)

    def repair(self, names: str) -> None:
        """End all faults of these nodes."""
        for name in names:
            self.stalled.discard(name)
            self.disks[name].heal()
            self.held -= {pair for pair in self.held if name in pair}
            self._boot(name)
            self[name].runtime.process.resume()
            for other in sorted(self.members.keys() - {name}):
                if not (self.is_connected(name, other) and self.is_connected(other, name)):
                    self.connect(name, other)

    # -- clients and operators

    def propose(self, names: str, padding: int) -> None:
        for member in self._running(names):
            number = b"%0*d" % (ID_BYTES, len(self.checker.proposals))
            proposal = Proposal(number + b"." * padding)
            self.checker.proposals.append((member, proposal))
            member.group.propose(proposal.payload, None, proposal)

    def read(self, names: str, kind: str) -> None:
        for member in self._running(names):
            done = self.checker.begin_read(member, kind)
            if kind == "bounded":
                member.group.confirm_bounded_read(STALENESS_S, done)
            elif kind == "lease" and member.name in self.readers and member.use_lease():
                done(True)
            else:
                member.group.confirm_local_read(done)

    def retry(self, names: str) -> None:
        """Retry the pending read rounds, in the same tick as a new read."""
        for member in self._running(names):
            member.group.reads._retry()
        self.read(names, "linearizable")

    def reconfigure(self, voters: str) -> None:
        """Set the target voters, and have each leader take one step toward them."""
        self.target = voters
        self.set_target_voters(voters)
        for member in self._running("".join(self.names)):
            member.group.reconfiguration.advance(member.target_voters)

    def rush(self, voters: str) -> None:
        """Make up to 2 changes toward ``voters`` while no time passes."""
        for _ in range(6):
            self.reconfigure(voters)
            for member in self._running("".join(self.names)):
                if member.is_leader:
                    member.group.replication.on_timer()  # sends to the learner
            self.run_pending()
            self.proceed(100)

    def transfer(self, name: str, successor: str) -> None:
        for member in self._running(name):
            member.group.transfers.begin(successor)

    def send_snapshot(self, name: str, target: str) -> None:
        for member in self._running(name):
            follower = member.group.followers.get(target)
            if member.is_leader and follower and follower.state in (PROBE, REPLICATE):
                follower.state = SNAPSHOT
                member.group.snapshots.start(target)

    def store_snapshot(self, names: str) -> None:
        for member in self._running(names):
            member.raft_log.request_snapshot()
            member.group.on_timer()

    def delete_removed(self, name: str) -> None:
        """Delete the replicas that the leader ``name`` does not need, as their nodes would."""
        for leader in self._running(name):
            change = leader.group.reconfiguration
            needed = leader.voters + self.target + (change.learner or "")
            for member in self.replicas:
                if change.can_change and member.name not in needed and member.term <= leader.term:
                    self._erase(member.name, restart=self.durable)

    # -- disks

    def sync(self, name: str) -> None:
        """Complete the oldest disk call."""
        if name in self.members and self.syncs[name]:
            self.syncs[name].popleft()()
            self.run_pending()
            if self.durable and self.rng.random() < self._audit_probability:
                self._audit(name)

    def _audit(self, name: str) -> None:
        """Check the logs that a power failure would leave now."""
        disk = self.disks[name].after_power_failure(self.rng)
        runtime = SimRuntime(self.scheduler, self.network, disk, "audit")
        log, neighbor = _open_logs(runtime)
        if not self[name].group.recovery.active:
            assert not log.may_have_lost_state, "log lost"
        if not log.may_have_lost_state:
            self.checker.check_log(name, log)
        if not neighbor.may_have_lost_state:
            assert neighbor.last_index >= self._neighbors[name].durable_index, "neighbor's log lost"
        runtime.process.crash()

    def write_neighbor(self, names: str) -> None:
        for member in self._running(names):
            if (log := self._neighbors.get(member.name)) and log.end_recovery():
                log.append(COMMAND + bytes(300), 0)

    def stall(self, name: str) -> None:
        self.stalled.add(name)

    def fail(self, names: str, call: str) -> None:
        """Make the next system call of a kind fail, or with ``space``, fill the disk."""
        for member in self._running(names):
            if call == "space":
                self.disks[member.name].free_bytes = 0
            else:
                self.disks[member.name].errors[call] += 1

    # -- crashes and data loss

    def kill(self, names: str, cause: str) -> None:
        for name in names:
            if name not in self.members:
                continue
            if self.durable:
                self.crash(name, power=cause == "power")
            elif self._can_spare(name):
                self.crash(name)
                self._on_lost(name)

    def restart(self, names: str, cause: str) -> None:
        self.kill(names, cause)
        for name in names:
            self._boot(name)

    def wipe(self, name: str) -> None:
        if self.outdated_node in (None, name) and self._can_spare(name):
            self._erase(name, restart=True)

    def diverge(self, name: str) -> None:
        for member in self._running(name):
            if name in self._intact and self._can_spare(name):
                member.group.fail_stop.on_diverged()

    def copy_disk(self) -> None:
        if self.outdated_node:
            self._copy = self.disks[self.outdated_node].contents()

    def roll_back(self) -> None:
        """Restart ``outdated_node`` from the last copy of its disk."""
        if name := self.outdated_node:
            # A detected rollback starts a recovery, which needs a majority without this node.
            self.majority_lost |= not self._can_spare(name)
            self.kill(name, "power")
            self.disks[name].restore(self._copy)
            self._intact.discard(name)
            self.checker.on_rolled_back(name)
            self._boot(name)

    def _can_spare(self, name: str) -> bool:
        others = self._intact - {name}
        possible = self.checker.possible_configurations()
        return all(len(others.intersection(each.voters)) >= each.majority for each in possible)

    def _erase(self, name: str, *, restart: bool) -> None:
        if not restart:
            self[name].delete_replica()
        elif name in self.members:
            self.crash(name)
        self._on_lost(name)
        self._boot(name)

    def _on_lost(self, name: str) -> None:
        self.disks[name].wipe()
        self._intact.discard(name)
        self.checker.on_lost(name)

    def _boot(self, name: str) -> None:
        if name not in self.members:
            self.disks[name].heal()
            self.start(name).target_voters = tuple(self.target) or None
