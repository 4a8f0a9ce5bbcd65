"""Faults that last until a run has been judged, and that leave each group a connected majority."""

import random
from itertools import permutations
from typing import Final

from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.simulation.cluster import CLIENTS, Cluster

THROTTLED_S: Final = (0.08, 0.2)
"""Possible times for which a slow node waits for a CPU, as under a cgroup quota."""
RUNNING_S: Final = 0.02
HUNG_S: Final = 3600.0
SYNC_RANGES_S: Final = ((0.05, 0.4), (1.0, 3.0), (HUNG_S, HUNG_S))
ALL_SYNC_RANGES_S: Final = ((0.25, 0.3), (0.4, 0.5), (0.25, 1.0))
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
            dead = [victim]
            silent = rng.random() < 0.5
            if fault == "dead-zone":
                dead += [name for name in others if cluster.zones[name] == cluster.zones[victim]]
            for name in dead:
                kill(cluster, name, silent=silent)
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
            cluster.throttled.add(victim)
            _throttle(cluster, victim, seconds := rng.choice(THROTTLED_S))
            return f"{victim} waits {seconds} s for {RUNNING_S} s of CPU"
        case "slow-disk":
            low, high = cluster.disks[victim].sync_seconds = rng.choice(SYNC_RANGES_S)
            return f"syncs of {victim} take {low} to {high} s"
        case "all-disks-slow":
            low, high = rng.choice(ALL_SYNC_RANGES_S)
            for disk in cluster.disks.values():
                disk.sync_seconds = low, high
            return f"all syncs take {low} to {high} s"
        case "full-disk":
            cluster.disks[victim].free_bytes = 0
            _keep_full(cluster, victim)
            return f"disk of {victim} full"
    raise ValueError(f"unknown lasting fault: {fault}")


def kill(cluster: Cluster, name: str, *, silent: bool = False) -> None:
    cluster.lose_permanently(name, power=silent)
    cluster.network.block(CLIENTS, name, CutMode.REFUSE)  # as a load balancer would


def heal(cluster: Cluster) -> None:
    """End any fault, and restart the nodes that are down. A hung sync needs a restart too."""
    cluster.network.heal()
    cluster.throttled.clear()
    for name, disk in cluster.disks.items():
        is_hung = HUNG_S in disk.sync_seconds
        disk.heal()
        if is_hung and name not in cluster.lost_nodes:
            cluster.crash(name, power=False)
            cluster.start(name)
    for name in sorted(cluster.lost_nodes):
        cluster.revive(name, empty=False)


def interrupt(event: str, cluster: Cluster, rng: random.Random, seconds: float) -> str:
    """Take out a leader or all nodes for up to ``seconds``, and return a description."""
    names = [*cluster.nodes]
    network = cluster.network
    if event == "election":
        leaders = [name for group in range(cluster.groups) if (name := cluster.leader(group))]
        names = [leader := rng.choice(leaders or names)]
        if not cluster.durable_mode or rng.random() < 0.5:
            for link in bidirectional_links(names, [x for x in cluster.nodes if x != leader]):
                if network.is_reachable(*link):
                    network.block(*link)
                    cluster.scheduler.call_later(seconds, network.unblock, link)
            return f"{leader} isolated for {seconds:g} s"
    for name in names:
        cluster.crash(name, power=False)
        cluster.scheduler.call_later(rng.uniform(0.0, seconds), cluster.start, name)
    return f"{', '.join(names)} restarted"


def has_failed_disk(cluster: Cluster, name: str) -> bool:
    disk = cluster.disks[name]
    return disk.free_bytes is not None or HUNG_S in disk.sync_seconds


def is_cut(cluster: Cluster, name: str, peer: str) -> bool:
    """Return whether two nodes cannot connect. After a restart, their handshake needs syncs."""
    hung = any(HUNG_S in cluster.disks[x].sync_seconds for x in (name, peer))
    connected = name == peer or (
        name in cluster.nodes and cluster.nodes[name].peers.connected(peer)
    )
    reaches = cluster.network.is_reachable
    return (hung and not connected) or not (reaches(name, peer) and reaches(peer, name))


def _keep_full(cluster: Cluster, name: str) -> None:
    if cluster.disks[name].free_bytes is not None:
        cluster.disks[name].free_bytes = 0
        cluster.scheduler.call_later(0.01, _keep_full, cluster, name)


def _throttle(cluster: Cluster, name: str, seconds: float) -> None:
    if name not in cluster.throttled:
        return
    if process := cluster.process(name):
        process.pause()
        cluster.scheduler.call_later(seconds, process.resume)
    cluster.scheduler.call_later(seconds + RUNNING_S, _throttle, cluster, name, seconds)
