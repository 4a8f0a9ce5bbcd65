"""Scenarios that exceed the cluster's fault tolerance, such as wiping all replicas of a group.

Each scenario function returns when the simulated operator can begin the recovery procedure.
"""

import asyncio
import json
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Final, NamedTuple

from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.disasters.clients import LossWindow
from jepsen_like.simulation.disasters.operator import FORCE_AFTER_S, RECOVERY_TIMEOUT_S, Operator
from jepsen_like.workloads.users import CLOCK_MARGIN, LEASE_S
from raftcache.cluster.control.reports import REPORT_TTL_S
from raftcache.cluster.messages import RemoveRequest
from raftcache.config.limits import MAX_GROUPS
from raftcache.raft.messages import WireError

MAX_ATTEMPTS: Final = 5
"""Maximum number of attempts for each backup or restore request."""


class ClusterShape(NamedTuple):
    """A cluster that bootstraps with ``initial_members`` nodes and scales out to ``nodes``."""

    initial_members: int
    nodes: int
    replication: int


SHAPES: Final = {
    "wiped-initial-members": (
        ClusterShape(1, 3, 3),
        ClusterShape(1, 3, 3),
        ClusterShape(1, 4, 3),
        ClusterShape(3, 5, 3),
    ),
    "group-loss": (
        ClusterShape(3, 3, 1),
        ClusterShape(3, 3, 1),
        ClusterShape(1, 3, 1),
        ClusterShape(5, 5, 3),
    ),
    "forced-recovery": (
        ClusterShape(3, 3, 3),
        ClusterShape(5, 5, 3),
        ClusterShape(5, 5, 3),
        ClusterShape(5, 5, 5),
    ),
    "restore": (ClusterShape(1, 1, 1), ClusterShape(3, 3, 3), ClusterShape(1, 3, 3)),
    "frozen-node": (
        ClusterShape(3, 3, 3),
        ClusterShape(3, 3, 3),
        ClusterShape(3, 3, 1),
        ClusterShape(5, 5, 3),
    ),
    "split-brain": (
        ClusterShape(3, 3, 3),
        ClusterShape(3, 3, 3),
        ClusterShape(1, 3, 3),
        ClusterShape(5, 5, 3),
    ),
}
"""Possible clusters for the first scenario of a run. A second scenario can run on any of them."""


def _isolate(operator: Operator, names: list[str], rng: random.Random) -> None:
    others = [name for name in operator.cluster.names if name not in names]
    operator.cluster.network.block_all(bidirectional_links(names, others), rng.choice([*CutMode]))


async def _restart(operator: Operator, names: list[str], rng: random.Random) -> None:
    for name in rng.sample(names, len(names)):
        await asyncio.sleep(rng.choice((0.0, 0.05, 0.4)))
        operator.cluster.start(name)


async def _wiped_initial_members(operator: Operator, rng: random.Random) -> None:
    """Wipe the initial members, and restart them in a partition of their own."""
    initial_members = [*operator.cluster.initial_members]
    operator.wipe(initial_members)
    _isolate(operator, initial_members, rng)
    await _restart(operator, initial_members, rng)
    await asyncio.sleep(rng.choice((0.5, 2.0, 2.0, 6.0)))


async def _group_loss(operator: Operator, rng: random.Random) -> None:
    """Wipe and restart every replica of one group, usually group 0, which stores the users."""
    cluster = operator.cluster
    victims = [*cluster.committed(rng.choice((0, rng.randrange(cluster.groups)))).voters]
    operator.wipe(victims)
    await _restart(operator, victims, rng)


async def _forced_recovery(operator: Operator, rng: random.Random) -> None:
    """Leave a group with only one, stale replica, so that it needs a forced recovery."""
    cluster = operator.cluster
    victims = [*cluster.committed(rng.choice((0, rng.randrange(cluster.groups)))).voters]
    survivor = victims.pop(rng.randrange(len(victims)))
    _isolate(operator, [survivor], rng)
    await asyncio.sleep(rng.choice((0.3, 1.5, 3.0)))
    operator.wipe(victims)
    await _restart(operator, victims, rng)


async def _split_brain(operator: Operator, rng: random.Random) -> None:
    """Force recovery on an isolated node while the others keep their data, and reconnect them.

    The others provide no guarantees until they have contacted the recovered node, so clients cannot
    reach them until then. Every write that the recovered node acknowledges must be preserved.
    """
    cluster = operator.cluster
    now = operator.cluster.scheduler.now
    name = rng.choice(cluster.names)
    survivor = cluster.nodes[name]
    excluded = [x for x in cluster.names if x != name]
    if not excluded:
        return
    cluster.network.block_all(bidirectional_links(excluded, [name, CLIENTS]), CutMode.REFUSE)
    operator.workloads.losses.append(loss := LossWindow(range(MAX_GROUPS), now, math.inf))
    for grant in operator.users.grants:
        grant.enforced &= grant.revoked_in(survivor.users.table.value)
    await asyncio.sleep(REPORT_TTL_S + 1.0)
    survivor.process.call_soon(survivor.forced_recovery.force, excluded)
    loss.end = cluster.scheduler.now
    cluster.counts["lossy forced recoveries"] += 1

    def leads_all_groups() -> bool:
        return all(
            cluster.nodes[name].reports.leader_report(group) for group in range(cluster.groups)
        )

    await operator.wait_until(leads_all_groups, RECOVERY_TIMEOUT_S)
    await asyncio.sleep(0.5)
    removal = RemoveRequest((*excluded,), allow_under_replication=True)
    survivor.process.call_soon(lambda: survivor.removals.submit(removal, survivor.now() + 1.0))
    await asyncio.sleep(FORCE_AFTER_S)
    if cluster.durable_mode:
        restarted = rng.choice(([name], excluded, [*cluster.names]))
        for each in restarted:
            cluster.crash(each, power=rng.random() < 0.5)
        await _restart(operator, restarted, rng)
    try:
        for node in cluster.nodes.values():
            cluster.last_incarnation[name].forced_recovery.check_list(node.topology.member_list)
    except WireError:  # the survivor will reject them, and its log gives this remedy
        for each in excluded:
            cluster.wipe(each)
        await _restart(operator, excluded, rng)
    for each in rng.sample(excluded, len(excluded)):
        cluster.network.unblock(*bidirectional_links([each], [name]))
        await asyncio.sleep(rng.choice((0.0, 0.05, 1.0)))
    await operator.wait_until(
        lambda: name in cluster.nodes and all(map(cluster.nodes[name].peers.connected, excluded)),
        RECOVERY_TIMEOUT_S,
    )
    await asyncio.sleep(LEASE_S * CLOCK_MARGIN)
    topology = cluster.nodes[name].topology
    await operator.wait_until(
        lambda: not any(x.remove_up_to for x in topology.listed.values()), RECOVERY_TIMEOUT_S
    )
    for each in excluded:  # a removed node rejoins only after a restart
        if each not in topology.listed:
            cluster.crash(each, power=False)


async def _frozen_node(operator: Operator, rng: random.Random) -> None:
    """Pause or isolate a node during a revocation, which it must honor once its ACL lease ends."""
    cluster = operator.cluster
    grants = operator.users.grants
    grant_count = len(grants)
    # The revocation can be acknowledged only if group 0 keeps its majority.
    voters = cluster.committed(0).voters
    candidates = [name for name in cluster.names if len(voters) > 2 or name not in voters]
    if not candidates or not await operator.wait_until(
        lambda: len(grants) > grant_count, 2 * LEASE_S
    ):
        return
    grant = grants[-1]
    leader = cluster.leader(0)
    name = (
        leader if leader and leader in candidates and rng.random() < 0.4 else rng.choice(candidates)
    )
    process = cluster.nodes[name].process

    async def send_requests() -> None:
        for _ in range(8):
            operator.users.probe(grant, name)
        await asyncio.sleep(0.1)

    await send_requests()  # opens authenticated connections
    if rng.random() < 0.3:
        _isolate(operator, [name], rng)
    if rng.random() < 0.9:
        process.pause()
    await operator.wait_until(lambda: grant.revoked_at < math.inf, 3 * LEASE_S)
    await asyncio.sleep(LEASE_S * CLOCK_MARGIN + 0.01)
    await send_requests()
    process.resume(timers_last=rng.random() < 0.9)
    await asyncio.sleep(0.3)


async def _restore(operator: Operator, rng: random.Random) -> None:
    """Take a backup, and later restore it into the same cluster or a new one."""
    cluster = operator.cluster
    with suppress(Rejected):
        pages = await _back_up(operator, rng)
        await asyncio.sleep(rng.uniform(0.3, 1.5))
        if rng.random() < 0.7:
            operator.wipe(cluster.names)
            await operator.recover()
        loss = LossWindow(range(MAX_GROUPS), cluster.scheduler.now, math.inf)
        operator.workloads.losses.append(loss)
        session = rng.getrandbits(64)
        for number, page in enumerate(pages, 1):
            await _request(
                operator,
                rng,
                "POST",
                f"/v1/restore?session={session}&time={number + 1}",
                page,
            )
        loss.end = cluster.scheduler.now
        cluster.counts["backups restored"] += 1


async def _back_up(operator: Operator, rng: random.Random) -> list[bytes]:
    backup = json.loads((await _request(operator, rng, "POST", "/v1/backups")).body)
    pages = []
    for group, source in enumerate(backup["groups"]):
        for number in count():
            path = f"/v1/backups/{backup['id']}?group={group}&node={source['node']}&page={number}"
            response = await _request(operator, rng, "GET", path)
            if response.status == 204:
                break
            pages.append(response.body)
    await _request(operator, rng, "DELETE", f"/v1/backups/{backup['id']}")
    return pages


async def _request(
    operator: Operator, rng: random.Random, method: str, path: str, body: bytes = b""
) -> Response:
    """Send a request to random nodes until it succeeds, or raise ``Rejected``."""
    for _ in range(MAX_ATTEMPTS):
        node = rng.choice(operator.cluster.names)
        with suppress(Rejected, OutcomeUnknown):
            response = await operator.target.http(node, method, path, body)
            if response.status < 300:
                return response
        await asyncio.sleep(0.1)
    raise Rejected(f"{method} {path}")


SCENARIOS: Final[dict[str, Callable[[Operator, random.Random], Awaitable[None]]]] = {
    "wiped-initial-members": _wiped_initial_members,
    "group-loss": _group_loss,
    "forced-recovery": _forced_recovery,
    "restore": _restore,
    "frozen-node": _frozen_node,
    "split-brain": _split_brain,
}
