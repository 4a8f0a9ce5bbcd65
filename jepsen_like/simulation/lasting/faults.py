"""Faults that never heal, and that leave each group a connected majority."""

from __future__ import annotations

import random
from itertools import permutations
from typing import Final

from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.simulation.cluster import CLIENTS, Cluster
from jepsen_like.simulation.env.process import Process

THROTTLED_S: Final = (0.08, 0.2)
"""Possible times for which a slow node waits for a CPU, as under a cgroup quota."""
RUNNING_S: Final = 0.02
HUNG_S: Final = 3600.0
SYNC_RANGES_S: Final = ((0.05, 0.4), (1.0, 3.0), (HUNG_S, HUNG_S))
WIPE_PROBABILITY: Final = 0.7


def inject(fault: str, cluster: Cluster, rng: random.Random, delay_s: float) -> str:
    """Inject one of ``LASTING_FAULTS``, and return a description of it."""
    leaders = [name for group in range(cluster.groups) if (name := cluster.leader(group))]
    victim = rng.choice(rng.choice((leaders[:1], leaders, cluster.names)) or cluster.names)
    others = [name for name in cluster.names if name != victim]
    peer = rng.choice([*others, *(name for name in len(others) * leaders if name != victim)])
    link = [(victim, peer), (peer, victim)]
    match fault:
        case "dead-node" | "dead-zone":
            dead, silent = [victim], rng.random() < 0.5
            if fault == "dead-zone":
                dead += [name for name in others if cluster.zones[name] == cluster.zones[victim]]
            for name in dead:
                cluster.lose_permanently(name, power=silent)
                cluster.network.block(CLIENTS, name, CutMode.REFUSE)  # as a load balancer would
            return f"{', '.join(dead)} {'lost power' if silent else 'killed'}"
        case "link":
            cluster.network.block_all(link, cut := rng.choice((CutMode.STALL, CutMode.REFUSE)))
            return f"link {victim}-{peer} cut ({cut.value})"
        case "one-way-link":
            source, target = rng.choice(link)
            cluster.network.block(source, target)
            return f"link {source}->{target} cut"
        case "delay":
            scopes = {
                f"link {victim}-{peer}": link,
                f"links of {victim}": [*bidirectional_links([victim], others)],
                "all links": [*permutations(cluster.names, 2)],
            }
            cluster.network.delay_spread = 0.0
            for source, target in scopes[scope := rng.choice([*scopes])]:
                cluster.network.delay(source, target, delay_s)
            if rng.random() >= WIPE_PROBABILITY:
                return f"{scope} delayed by {delay_s} s"
            cluster.crash(wiped := rng.choice((victim, peer)), power=False)
            cluster.wipe(wiped)
            cluster.start(wiped)
            return f"{scope} delayed by {delay_s} s, {wiped} restarted without data"
        case "slow-cpu":
            _throttle(cluster.nodes[victim].process, seconds := rng.choice(THROTTLED_S))
            return f"{victim} waits {seconds} s for {RUNNING_S} s of CPU"
        case "slow-disk":
            low, high = cluster.disks[victim].sync_seconds = rng.choice(SYNC_RANGES_S)
            return f"syncs of {victim} take {low} to {high} s"
        case "full-disk":
            _keep_full(cluster, victim)
            return f"disk of {victim} full"
    raise ValueError(f"unknown lasting fault: {fault}")


def has_failed_disk(cluster: Cluster, name: str) -> bool:
    disk = cluster.disks[name]
    return disk.free_bytes is not None or HUNG_S in disk.sync_seconds


def _keep_full(cluster: Cluster, name: str) -> None:
    cluster.disks[name].free_bytes = 0
    cluster.scheduler.call_later(0.01, _keep_full, cluster, name)


def _throttle(process: Process, seconds: float) -> None:
    process.pause()
    process.scheduler.call_later(seconds, process.resume)
    process.scheduler.call_later(seconds + RUNNING_S, _throttle, process, seconds)
