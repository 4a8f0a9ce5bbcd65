"""A replica's part in a split: the *parent* passes half of its arc to the *child*.

1. The parent logs ``Divide``. Each later entry moves some of the child's keys to a second table.
   The parent serves all keys during this *sweep* (see ``cache.keyspace.divided``). The controller
   then creates the child without slots on the parent's voters, and keeps the voters of both
   unchanged until it *finishes* the split, when a majority has stored the child.
2. Once the controller orders it and no key is locked, the parent logs ``Detach`` and halves its
   arc. Each replica now has the child's initial state, the *handoff*.
3. Every node with the handoff offers it to the child's leader, which logs ``Adopt``. Each replica
   installs its own node's handoff, so no data crosses the network.

No other entry is in flight with these three. A batch that passed the leader's check of the arc is
therefore applied under that arc, and no entry after ``Adopt`` has the earlier clock or settings.

The child's log does not contain its data. A replica is *stored* once the WAL references a snapshot
that includes ``Adopt`` or, in in-memory mode, once it has applied that entry. These rules ensure
that a majority can always rebuild the child:

- A replica without the handoff waits at ``Adopt`` for the handoff or a snapshot.
- Until the split is finished or the local child is stored, a parent replica neither stores nor
  receives a snapshot that includes ``Detach``. Replaying its log recreates the handoff.
- A replica whose log has ``Adopt`` is neither healthy nor recovered until it is stored.

Every group starts without slots. If the membership list assigns it some, the group is as old as
the cluster or has lost its log, and adopts an empty state. After a forced recovery, a parent that
has lost ``Detach`` repeats the split before it serves again. That produces a different state, so
``Adopt`` names its handoff by a random ID. A child whose handoff is lost skips that ``Adopt``.
"""

from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple, Protocol

import structlog

from raftcache.cache import Machine
from raftcache.cache.command_batch import decode_entry
from raftcache.cache.keyspace.ring import NO_ARC, arc_of, groups_for, next_child, parent_of
from raftcache.cache.ops import Adopt, Detach, Divide
from raftcache.cache.types.hashing import SEED_BITS
from raftcache.cluster.messages import HandoffOffer, payload
from raftcache.cluster.replica.interfaces import ReplicaHost, ReplicaState
from raftcache.cluster.replica.proposer import Proposer
from raftcache.raft.interfaces import StateGate
from raftcache.raft.log.log_entries import COMMAND
from raftcache.raft.member_list import SplitStage
from raftcache.runtime.buggify import buggify, mark

HANDOFF_TIMEOUT_S: Final = 1.0
"""Time that a replica waits at ``Adopt`` for the local parent before it needs a snapshot."""
HANDOFF_LOST_S: Final = 3.0
"""After a forced recovery, the time that a leader waits for another node's handoff."""
DRAIN_S: Final = 0.5
DRAIN_INTERVAL_S: Final = 2.0
"""New votes wait for only ``DRAIN_S`` of each interval, because a transaction may be stuck."""

_log = structlog.get_logger()


class Splittable(ReplicaState, Protocol):
    """The members of ``Replica`` that a split uses."""

    proposer: Proposer
    split: Split

    def install(self, restored: Machine, elapsed_ms: int = 0) -> None: ...


class Handoff(NamedTuple):
    id: int
    machine: Machine
    detached_at: float


class Split(StateGate):
    """The splits of one replica, first as a child and then as a parent."""

    def __init__(
        self, replica: Splittable, host: ReplicaHost, siblings: Mapping[int, Splittable]
    ) -> None:
        self._replica = replica
        self._host = host
        self._topology = host.topology
        self._now = host.runtime.now
        self._siblings = siblings
        """All replicas of this node."""
        self.handoffs: dict[int, Handoff] = {}
        """The handoffs that this replica has detached, by child."""
        self.deferring = False
        """Whether this replica needs a snapshot that it may not receive yet."""
        self.empty = True
        self._offer: HandoffOffer | None = None
        self._waiting_since = self._lost_since = inf
        self._drain_started_at = -inf

    @property
    def progress(self) -> float | None:
        """The completed fraction of the sweep, or None unless ``Detach`` has yet to follow it."""
        cache = self._replica.machine.cache
        if cache.outgoing is None:
            return None
        return 1 - cache.table.unclassified / max(1, len(cache))

    @property
    def stored(self) -> bool:
        """Whether this replica has slots, and does not depend on the parent's log."""
        return not self.empty and self.has_state and not self._replica.raft.recovery.active

    def _is_finished(self, child: int) -> bool:
        return child < self._topology.member_list.owners

    # -- rules for ``raft``

    @property
    def generation(self) -> int:
        return groups_for(self._replica.id, self._replica.machine.cache.arc)

    @property
    def has_state(self) -> bool:
        raft = self._replica.raft
        if not self.empty:
            return raft.log.has_snapshot_of(self._replica.machine.cache.adopted_at)
        if raft.fail_stop.stop is not None:
            return False
        for index in range(raft.applied_index + 1, raft.log.last_index + 1):
            if raft.log.is_paged_out(index):
                return False  # unknown until the entry is applied
            if (adopt := self._adopt_at(index)) is not None:
                return not adopt.handoff
        return True

    def may_compact(self, generation: int) -> bool:
        child = generation - 1  # all earlier splits are finished
        if child <= self._replica.id or self._is_finished(child):
            return True
        if child in self._siblings:
            return self._siblings[child].split.stored
        # A forced recovery may have removed this node from the child.
        known = self._topology.configurations[child:generation]
        return any(each.recovery_term and self._topology.node not in each.voters for each in known)

    def may_receive(self, generation: int) -> bool:
        self.deferring = not self.may_compact(generation)
        return not self.deferring

    def may_apply(self, index: int) -> bool:
        adopt = self._adopt_at(index)
        handoff = self._handoff
        if adopt is None or adopt.handoff in (0, handoff and handoff.id):
            self._waiting_since = inf
            return True
        mark("split: replica reached Adopt without the handoff")
        self._offer = None  # it must not be adopted again after a ``Skip``
        self._waiting_since = min(self._waiting_since, self._now())
        return False

    def _command_at(self, index: int) -> bytes:
        entry = self._replica.raft.log.entry_at(index)
        return entry[0][1:] if entry and entry[0][:1] == COMMAND else b""

    def _adopt_at(self, index: int) -> Adopt | None:
        try:
            commands = decode_entry(self._command_at(index))[2]
        except ValueError:  # not a command, or one at which the replica will stop
            return None
        return next((op for op in commands if type(op) is Adopt), None)

    # -- changes of the arc

    def detach(self, op: Detach) -> None:
        """Create the handoff. This can be suspended, unlike ``on_applied``, which follows."""
        machine = self._replica.machine
        child = next_child(self._replica.id, machine.cache.arc)
        self._free(child)
        self.handoffs[child] = Handoff(op.handoff, machine.detach(op), self._now())

    def on_applied(self, index: int, op: Detach | Adopt) -> None:
        """Complete an operation that changes the arc."""
        replica = self._replica
        machine = self._replica.machine
        if isinstance(op, Detach):
            mark("split: Detach applied")
            child = self.generation - 1
            _log.info("split: detached slots", group=replica.id, child=child, index=index)
            replica.demand.reset()
            replica.raft.log.request_snapshot()  # or a restart would load the child's keys twice
            if child in self._siblings:
                self._host.runtime.call_soon(self._siblings[child].split.advance)
        elif op.handoff:
            mark("split: Adopt applied")
            adopted = self._siblings[parent_of(replica.id)].split.handoffs.pop(replica.id).machine
            adopted.succeed(machine, index)
            # A later command may be from a leader whose snapshot omitted the elapsed time.
            later = any(map(self._command_at, range(index + 1, replica.raft.log.last_index + 1)))
            replica.install(adopted, 0 if later else op.elapsed_ms)
            _log.info("split: adopted slots", group=replica.id, index=index)
        else:
            machine.start_empty(op)
            replica.clock.start(machine.time_ms)
        self.on_state()
        replica.isolated(replica.leases.reset)
        replica.proposer.update_clock_origin()
        self._host.runtime.call_soon(self._announce)

    def on_state(self) -> None:
        """Adapt to the state machine's arc."""
        self.empty = self._replica.clock.stopped = self._replica.machine.cache.arc == NO_ARC
        if self.progress is not None:
            mark("split: snapshot of a sweep installed")
        self.deferring = False
        self._offer = None
        self._waiting_since = inf
        self._replica.isolated(self._topology.advance_slots, self.generation)

    def _announce(self) -> None:
        """Resume the followers and the requests that wait for the new arc."""
        raft = self._replica.raft
        if not raft.closed:
            for node in raft.other_voters if raft.is_leader else ():
                raft.replication.send_commit(node)
            self.advance()
            self._host.on_group_change(raft.id)

    def _free(self, child: int) -> None:
        if child in self.handoffs:
            mark("split: unused handoff freed")
            self._replica.machine.free(self.handoffs.pop(child).machine)

    def close(self) -> None:
        for child in [*self.handoffs]:
            self._free(child)

    def advance(self) -> None:
        """Take the next step, if there is one. Called on the timer and after relevant events."""
        replica = self._replica
        if replica.raft.closed:
            return
        for child in [*self.handoffs]:
            local = self._siblings.get(child)
            if self._is_finished(child) if local is None else not local.split.empty:
                self._free(child)
        if self.empty:
            self._await_handoff()
        elif not self.has_state:
            replica.raft.log.request_snapshot()
        self._drain_locks()
        if self.next_step() is not None:
            replica.proposer.reserve_split_step()

    def next_step(self) -> Divide | Detach | Adopt | None:
        """Return the operation that this replica must propose as leader, if any."""
        replica = self._replica
        cache = self._replica.machine.cache
        if not replica.raft.leader_ready:
            return None
        if self.empty:
            return self._next_adopt()
        if cache.table.unclassified:
            return None
        if not self._has_reached(SplitStage.SWEEP if cache.outgoing is None else SplitStage.DETACH):
            return None
        if cache.outgoing is None:
            return Divide(self._topology.colocate_prefixes)
        child = next_child(replica.id, cache.arc)
        if replica.locked:
            return None
        return Detach(self._host.runtime.random.randrange(1, 2**63), not self._is_finished(child))

    # -- the parent

    def _has_reached(self, stage: SplitStage) -> bool:
        """Return whether this group's next split has reached ``stage``, or must be repeated."""
        members = self._topology.member_list
        child = next_child(self._replica.id, self._replica.machine.cache.arc)
        lost = child < self._topology.slots.groups
        return lost or (child == members.owners and members.split >= stage)

    def _drain_locks(self) -> None:
        """Delay new votes while ``Detach`` is due, so that a moment without locks arrives."""
        replica = self._replica
        now = self._now()
        due = self.progress == 1 and replica.raft.is_leader and self._has_reached(SplitStage.DETACH)
        stretch = 1 + self._host.peers.slack_s / DRAIN_S
        if due and replica.locked and now >= self._drain_started_at + stretch * DRAIN_INTERVAL_S:
            mark("split: Detach waits for locks")
            self._drain_started_at = now
        replica.locks.set_draining(due and now < self._drain_started_at + stretch * DRAIN_S)

    # -- the child

    @property
    def _parent(self) -> Splittable | None:
        return self._siblings.get(parent_of(self._replica.id)) if self._replica.id else None

    @property
    def _handoff(self) -> Handoff | None:
        return None if self._parent is None else self._parent.split.handoffs.get(self._replica.id)

    @property
    def _expects_handoff(self) -> bool:
        """Whether the local parent is on its way to ``Detach``."""
        parent = self._parent
        if parent is None or parent.raft.fail_stop.stop or parent.raft.recovery.active:
            return False
        return parent.split.generation <= self._replica.id and not parent.split.deferring

    @property
    def _was_forced(self) -> bool:
        """Whether a forced recovery may have destroyed the handoff or the adopted state."""
        members = self._topology.member_list
        raft = self._replica.raft
        recovery_term = raft.log.configurations.latest.recovery_term
        if not raft.id:
            return recovery_term > 0
        parent = self._topology.configurations[parent_of(raft.id)]
        if raft.id != members.groups - 1:
            # Recovery terms are random, so an equal one is inherited.
            return recovery_term not in (0, parent.recovery_term)
        # Before the first ``Adopt``, a forced parent offers its handoff through any common voter.
        had_adopt = raft.fail_stop.waiting or raft.log.skips
        if raft.id == members.child and (had_adopt or not {*parent.voters} & {*raft.voters}):
            recovery_term = max(recovery_term, parent.recovery_term)
        return recovery_term > members.founders.recovery_term

    @property
    def _is_handoff_lost(self) -> bool:
        return self._now() > self._lost_since + HANDOFF_LOST_S + self._host.peers.slack_s

    def _await_handoff(self) -> None:
        raft = self._replica.raft
        handoff = self._handoff
        now = self._now()
        if handoff is not None and raft.leader and not buggify("split: handoff offered late"):
            elapsed_s = (now - handoff.detached_at) * (1 - raft.options.max_clock_drift)
            offer = HandoffOffer(raft.id, handoff.id, int(1000 * elapsed_s))
            if raft.is_leader:
                self._offer = offer
            else:
                self._host.peers.send(raft.leader, payload(offer))
        if self._waiting_since <= now:
            timeout_s = HANDOFF_TIMEOUT_S + self._host.peers.slack_s
            if self.may_apply(raft.applied_index + 1):
                raft.fail_stop.end_wait()
            elif not self._expects_handoff or now > self._waiting_since + timeout_s:
                raft.fail_stop.begin_wait()
        detached = raft.id < self._topology.slots.groups
        lost = raft.is_leader and self._was_forced and detached and not self._expects_handoff
        self._lost_since = min(self._lost_since, now) if lost else inf
        if raft.fail_stop.waiting and self._is_handoff_lost:
            self._skip_adopt(raft.applied_index + 1)

    def _skip_adopt(self, index: int) -> None:
        raft = self._replica.raft
        if any(
            each.stop is None and raft.is_responsive(each.node) for each in raft.followers.voters
        ):
            return  # it may have the state
        if all(skip.index != index for skip in raft.log.skips.values()):
            mark("split: Adopt skipped after forced recovery")
            # If only the parent was forced, an absent voter may have acknowledged writes.
            members = self._topology.member_list
            recovery_term = raft.log.configurations.latest.recovery_term
            force = raft.id != members.child or recovery_term > members.founders.recovery_term
            with suppress(ValueError):  # too few replicas have stopped yet
                raft.fail_stop.propose_skip(index, keep_partial=False, force=force)

    def on_offer(self, offer: HandoffOffer) -> None:
        if self.empty and self._replica.raft.is_leader:
            self._offer = offer
            self.advance()

    def _next_adopt(self) -> Adopt | None:
        group = self._replica.id
        offer = self._offer
        finished = self._is_finished(group)
        first_arc = arc_of(group, group + 1)
        arc = arc_of(group, self._topology.member_list.owners) if finished else first_arc
        empty = Adopt(arc, seed=self._host.runtime.random.getrandbits(SEED_BITS))
        if finished and not self._was_forced:
            return empty  # a handoff from a lagging parent would restore overwritten values
        if offer is not None:
            return Adopt(first_arc, offer.handoff, offer.elapsed_ms)
        if self._handoff is not None or self._expects_handoff:
            return None
        return empty if finished or self._is_handoff_lost else None
