"""The disturbances. Each calls ``World.strike`` once, and verifies that it has had an effect."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from jepsen_like.faults.partitions import CutMode, isolated
from jepsen_like.simulation.cluster import CLIENTS
from raftcache.raft.compaction.log_trimming import drop_spare
from tests.sweeps.client import Failure
from tests.sweeps.world import KEYS, LOG_BYTES, STEP_S, A, B, Effect, World

Script = Callable[[World], Coroutine[Any, Any, None]]
"""A request or a disturbance."""

DISTURBANCES: Final[dict[Script, str]] = {}
SHUTDOWN_GRACE_S: Final = 10.0


def via(node: str) -> Callable[[Script], Script]:
    """Register a disturbance whose swept client is connected to ``node``."""

    def register(disturbance: Script) -> Script:
        DISTURBANCES[disturbance] = node
        return disturbance

    return register


async def _replaced(world: World, leader: str) -> None:
    """Wait until the client has its reply, and other nodes than ``leader`` lead both groups."""
    await world.replied.wait()
    await world.until(lambda: {*map(world.cluster.leader, (0, 1))}.isdisjoint({None, leader}))


async def _heal(world: World) -> None:
    """End all partitions and pauses, and give delayed messages the time to do harm."""
    world.network.heal()
    for node in world.cluster.nodes.values():
        node.process.resume()
    await world.until(world.stage.ready)
    await asyncio.sleep(2 * world.network.rto_max)


# -- The client's node stays with a majority, so the request must succeed.


@via("n3")
async def sequencer_crash(world: World) -> None:
    world.strike()
    world.cluster.crash("n1", power=False)
    await _replaced(world, "n1")


@via("n2")
async def sequencer_isolation(world: World) -> None:
    world.strike()
    world.stage.isolate("n1")
    await _replaced(world, "n1")
    await _heal(world)


@via("n3")
async def leader_power_loss(world: World) -> None:
    world.strike()
    world.stage.isolate("n2")  # its last messages are lost too
    world.cluster.crash("n2", power=True)
    await _replaced(world, "n2")


@via("n1")
async def leader_pause(world: World) -> None:
    world.strike()
    world.stage.node("n2").process.pause()
    await _replaced(world, "n2")
    await _heal(world)


@via("n1")
async def leadership_transfer(world: World) -> None:
    transfer = asyncio.create_task(world.operator.http("POST /v1/cluster/groups/0/transfer?to=n3"))
    await asyncio.sleep(2 * STEP_S)  # until the leader has the request
    world.strike()
    await transfer
    await world.until(lambda: world.cluster.leader(0) == "n3")


@via("n3")
async def peer_connection_reset(world: World) -> None:
    world.strike()
    assert world.network.reset(world.client.node, "n1")


@via("n3")
async def split(world: World) -> None:
    parent = world.stage.node("n1").replicas[0]
    whole = parent.arc
    world.cluster.raise_groups(3)
    await world.until(lambda: parent.arc != whole, STEP_S)
    world.strike()


@via("n1")
async def replica_move(world: World) -> None:
    """Move the leader's replica of group 0 to n2."""
    await world.operator.http("DELETE /v1/cluster/members/n1")
    await world.until(lambda: world.cluster.leader(0) != "n1", STEP_S)
    world.strike()
    await world.until(lambda: "n1" not in world.cluster.committed(0).voters)


@via("n3")
async def competing_transaction(world: World) -> None:
    commands = ("MULTI", f"INCRBY {A} 10", f"INCRBY {B} 10", "EXEC")
    reply = asyncio.create_task(world.operator.redis(*commands))
    await asyncio.sleep(4 * STEP_S)  # so that it can also precede the request
    world.strike()
    world.competitors.append((await reply, lambda a, b: ([a + 10, b + 10], a + 10, b + 10)))
    assert not world.operator.failures


@via("n3")
async def competing_writes(world: World) -> None:
    await _write_b_then(world, f"INCRBY {A} 10", lambda a, b: (a + 10, a + 10, b))


@via("n3")
async def competing_write_and_read(world: World) -> None:
    await _write_b_then(world, f"GET {A}", lambda a, b: (str(a) if a else None, a, b))


async def _write_b_then(world: World, command: str, effect: Effect) -> None:
    """Overtake the request with two commands, by holding back the replies of group 1."""
    world.strike()
    world.network.block_all([("n2", "n1"), ("n2", "n3")])
    world.process.call_later(30 * STEP_S, world.network.heal)
    reply = await world.operator.redis(f"INCRBY {B} 10")
    world.competitors.append((reply, lambda a, b: (b + 10, a, b + 10)))
    world.competitors.append((await world.operator.redis(command), effect))
    assert not world.operator.failures


# -- The request may be rejected, but its outcome must be definite.


@via("n1")
async def own_node_shutdown(world: World) -> None:
    world.strike(Failure.NOT_APPLIED)
    world.client.on_disconnect = Failure.NOT_APPLIED  # a node completes what it has started
    exited: list[str] = []
    world.cluster.stop(world.client.node, SHUTDOWN_GRACE_S, exited.append)
    await world.until(lambda: exited)


@via("n3")
async def revocation(world: World) -> None:
    operator = world.operator
    read_all = f"MGET {A} {B} {' '.join(KEYS)}"
    await operator.redis("ACL SETUSER operator on nopass ~* +@all", "AUTH operator any")
    revoked = asyncio.create_task(operator.redis("ACL SETUSER default -@all"))
    await asyncio.sleep(5 * STEP_S)  # until the change is committed
    world.strike(Failure.NOT_APPLIED)
    assert await revoked == "OK"
    values = await operator.redis(read_all)
    await world.replied.wait()
    assert await operator.redis(read_all) == values, "a write was applied after its revocation"
    assert await operator.redis("ACL SETUSER default +@all") == "OK"


# -- The outcome may be unknown, but a definite one must be true.


@via("n3")
async def client_connection_reset(world: World) -> None:
    world.strike(Failure.UNKNOWN)
    assert world.network.reset(CLIENTS, world.client.node)
    await _heal(world)


@via("n1")
async def own_node_isolation(world: World) -> None:
    world.strike(*Failure)
    world.stage.isolate(world.client.node)
    await _replaced(world, world.client.node)
    await _heal(world)


@via("n1")
async def snapshot_installation(world: World) -> None:
    """Cut off the client's node until group 0 has trimmed the entries that the node lacks."""
    world.strike(*Failure)
    world.network.block_all(isolated(world.client.node, world.cluster.names).pairs, CutMode.REFUSE)
    for _ in range(2):
        await world.operator.redis(f"SET {{{A}}}filler {'x' * LOG_BYTES}", f"DEL {{{A}}}filler")
    for node in world.cluster.nodes.values():
        if 0 in node.hosted:
            drop_spare(node.hosted[0].raft, 0)
    await _heal(world)
    await world.until(lambda: world.cluster.counts["snapshots installed"])


@via("n3")
async def lost_group(world: World) -> None:
    """Pause the majority of group 1, and lose the messages in flight between the others."""
    world.strike(*Failure)
    for name in ("n2", "n4"):
        world.stage.node(name).process.pause()
    assert world.network.reset("n1", "n3")
    await world.replied.wait()
    await _heal(world)
