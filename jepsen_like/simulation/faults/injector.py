"""The fault injector, which starts each fault on schedule and heals all faults at the end."""

import random
from collections.abc import Sequence
from typing import Final

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.faults import (
    config,
    disk,
    force_recovery,
    membership,
    network,
    raft,
    splits,
    state,
    triggered,
)
from jepsen_like.simulation.faults import process as process_faults
from jepsen_like.simulation.faults.context import FaultAction, FaultContext
from jepsen_like.simulation.marks import Marks

ACTIONS: Final[dict[str, FaultAction]] = {
    **network.ACTIONS,
    **process_faults.ACTIONS,
    **raft.ACTIONS,
    **state.ACTIONS,
    **disk.ACTIONS,
    **triggered.ACTIONS,
    **config.ACTIONS,
    **force_recovery.ACTIONS,
    **membership.ACTIONS,
    **splits.ACTIONS,
}
FAILOVERS: Final = ("partition-leader", "partition-one-way", "pause", "crash-kill", "crash-power")
"""Faults that may wait until a follower has appended a command, and then target its leader.

The command usually commits with an unknown outcome, which random timing rarely achieves.
"""
WAIT_PROBABILITY: Final = 0.6
MAX_WAIT_S: Final = 0.2


class Injector:
    def __init__(self, cluster: Cluster, faults: Sequence[Fault], marks: Marks) -> None:
        self._context = FaultContext(cluster, marks)
        self.started = False
        """Whether any fault has been injected."""
        for fault in faults:
            waits = random.Random(~fault.seed).random() < WAIT_PROBABILITY
            begin = self._await_command if waits and fault.family in FAILOVERS else self._begin
            cluster.scheduler.call_at(fault.start, begin, fault)

    def _await_command(self, fault: Fault) -> None:
        scheduler = self._context.scheduler
        waiting = self._context.cluster.on_replicated

        def on_replicated(leader: str) -> None:
            scheduler.call_later(0.0, self._begin, fault, leader)

        def on_timeout() -> None:
            if on_replicated in waiting:
                waiting.remove(on_replicated)
                self._begin(fault)

        waiting.append(on_replicated)
        scheduler.call_later(MAX_WAIT_S, on_timeout)

    def _begin(self, fault: Fault, leader: str | None = None) -> None:
        if self._context.ended:
            return  # startup outlasted the fault injection phase
        self.started = True
        self._context.cluster.counts[f"fault {fault.family}"] += 1
        self._context.busy_leader = leader
        ACTIONS[fault.family](self._context, random.Random(fault.seed), fault.seconds)
        self._context.busy_leader = None

    def end(self) -> None:
        """Heal the network and the disks, and restart every node that is not permanently lost."""
        context = self._context
        cluster = self._context.cluster
        context.ended = True
        context.log("all faults healed")
        cluster.network.heal()
        cluster.duplication = 0.0
        cluster.on_snapshot_chunk = None
        cluster.replaces_disks = True
        for name in cluster.names:
            cluster.disks[name].heal()
            cluster.replace_disk(name)
            cluster.slow(name, 0.0)
            process = cluster.process(name)
            if process is None:
                cluster.start(name)
            else:
                process.resume()
                process.crash_after(-1, lambda: None)
