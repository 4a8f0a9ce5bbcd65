"""Sweeps of the requests whose effect must reach another client or node."""

import asyncio
import json
from typing import Any

from wsproto import ConnectionType, WSConnection, events

from jepsen_like.clients.event_stream import EventStreamParser
from jepsen_like.clients.resp import RespReader
from tests.sweeps.client import Failure, connect, failed, http_request
from tests.sweeps.disturbances import (
    client_connection_reset,
    leadership_transfer,
    own_node_isolation,
    peer_connection_reset,
    replica_move,
    sequencer_crash,
    sequencer_isolation,
    split,
)
from tests.sweeps.sweep import sweep
from tests.sweeps.world import KEYS, STEP_S, A, B, World, check_outcome, key_of

LATE_S = 0.2
"""Time for a duplicate or a rejected message to arrive."""


@sweep(client_connection_reset, split)
async def test_blocked_pop_takes_one_element(world: World) -> None:
    queue = f"{{{A}}}queue"
    popped, pushed = await _push_to_blocked(world, f"BLPOP {queue} 10", f"RPUSH {queue} x y")
    left = await world.read(f"LRANGE {queue} 0 -1")
    if popped == [queue, "x"] or (popped is Failure.UNKNOWN and left == ["y"]):
        left.insert(0, "x")
    check_outcome(pushed, left, before=[], after=["x", "y"])


@sweep(client_connection_reset)
async def test_blocked_move_loses_no_element(world: World) -> None:
    queue = f"{{{A}}}queue"
    taken = f"{{{B}}}taken"
    moved, pushed = await _push_to_blocked(
        world, f"BLMOVE {queue} {taken} LEFT LEFT 10", f"RPUSH {queue} x y"
    )
    arrived, left = await world.read("MULTI", *(f"LRANGE {x} 0 -1" for x in (taken, queue)), "EXEC")
    check_outcome(pushed, arrived + left, before=[], after=["x", "y"])
    check_outcome(moved, arrived, before=[], after=[] if moved is None else ["x"])


@sweep()
async def test_blocked_consumer_gets_an_entry_once(world: World) -> None:
    stream = f"{{{A}}}stream"
    assert await world.observer.redis(f"XGROUP CREATE {stream} g 0 MKSTREAM") == "OK"
    read = f"XREADGROUP GROUP g c BLOCK 10000 STREAMS {stream} >"
    entries, added = await _push_to_blocked(world, read, f"XADD {stream} 1-1 x y")
    check_outcome(added, await world.read(f"XLEN {stream}"), before=0, after=1)
    deliveries = [each[-1] for each in await world.read(f"XPENDING {stream} g - + 9")]
    check_outcome(entries, deliveries, before=[], after=[] if entries is None else [1])


async def _push_to_blocked(world: World, command: str, push: str) -> tuple[Any, Any]:
    """Return the replies to a blocking command and to the push that wakes it."""
    blocked = asyncio.create_task(world.client.redis(command))
    async with world.swept() as client:
        pushed = await client.http("POST /v1/commands", document=push.split())
        if not failed(pushed):
            await blocked
    assert await blocked or world.permitted, "the client was not woken"
    return await blocked, pushed


@sweep(own_node_isolation)
async def test_publish_is_not_lost_silently(world: World) -> None:
    subscriber = await connect("n4", "resp", RespReader())
    subscriber.write(b"SUBSCRIBE news\r\n")
    await subscriber.reply()
    async with world.swept() as client:
        reply = await client.redis("PUBLISH news hello")
    await world.until(lambda: failed(reply) or subscriber.replies or subscriber.lost)
    await asyncio.sleep(LATE_S)
    if subscriber.replies:
        check_outcome(reply, [x[-1] for x in subscriber.replies], before=[], after=[b"hello"])


@sweep(split)
async def test_tracked_key_is_invalidated(world: World) -> None:
    reader = await connect("n4", "resp", RespReader())
    reader.write(f"HELLO 3\r\nCLIENT TRACKING ON\r\nGET {KEYS[2]}\r\n".encode())
    assert [await reader.reply() for _ in range(3)][-1] == b"1"
    async with world.swept() as client:
        reply = await client.redis(f"INCR {KEYS[2]}")
    check_outcome(reply, value := await world.read(f"GET {KEYS[2]}"), before="1", after="2")
    if value != "1":
        await world.until(lambda: reader.lost or any(x[0] == b"invalidate" for x in reader.replies))


@sweep(replica_move, split, busy=[replica_move])
async def test_watch_stream_reports_a_change_once(world: World) -> None:
    stream = await connect(world.client.node, "http", parser := EventStreamParser())
    stream.write(http_request("GET /v1/watch?prefix=k:"))
    start = await stream.reply()
    async with world.swept() as client:
        reply = await client.redis(f"INCR {KEYS[2]}")
    changes = int(await world.read(f"GET {KEYS[2]}"))  # including the following one
    check_outcome(reply, changes, before=1, after=2)
    last = (await world.observer.http(f"POST /v1/keys/{KEYS[2]}/incr"))["version"]
    cursor = start.cursor
    versions = list[int]()
    while last not in versions:
        await world.until(lambda: stream.replies or stream.lost or parser.ended)  # noqa: B023
        if not stream.replies:
            stream = await connect("n4", "http", parser := EventStreamParser())
            stream.write(http_request(f"GET /v1/watch?prefix=k:&cursor={cursor}"))
        if (event := await stream.reply()).kind == "resync":
            assert world.permitted or event.reason == "split", event
            return
        cursor = event.cursor
        versions += event.changes.values()
    assert versions == sorted({*versions}) and len(versions) == changes, versions


@sweep(peer_connection_reset, busy=[peer_connection_reset, sequencer_crash])
async def test_acl_change_reaches_other_nodes(world: World) -> None:
    async with world.swept() as client:
        reply = await client.redis("ACL SETUSER ann on")
    await world.values(A)  # n4 has caught up with group 0
    check_outcome(reply, "ann" in await world.read("ACL USERS"), before=False, after=True)


class _WebSocket(WSConnection):
    def feed(self, data: bytes) -> list[Any]:
        self.receive_data(data)
        return [json.loads(x.data) for x in self.events() if isinstance(x, events.TextMessage)]


@sweep(leadership_transfer, split, busy=[leadership_transfer, split, sequencer_isolation])
async def test_write_waits_for_the_near_cache(world: World) -> None:
    key = key_of("near:", 2)
    socket = _WebSocket(ConnectionType.CLIENT)
    holder = await connect("n4", "http", socket)
    holder.write(socket.send(events.Request("localhost", "/v1/leases")))
    read = f"GET /v1/keys/{key}?holder={(await holder.reply())['holder']}"

    async def drop_copy() -> None:
        await world.until(lambda: holder.replies, STEP_S)
        revocation = await holder.reply()
        await asyncio.sleep(5 * STEP_S)  # longer than a write that would not wait
        holder.write(socket.send(events.TextMessage(json.dumps({"ack": revocation["revoke"]}))))

    dropped = asyncio.create_task(drop_copy())
    async with world.swept() as client:
        valid_until = world.now
        response = await client.response(read)
        if lease := not failed(response) and response.headers.get(b"raftcache-lease"):
            valid_until += int(lease.split()[1]) / 1000
        reply = await client.redis(f"INCR {key}")
        # A split stops grants once its entry is proposed, but strikes when that is applied.
        assert lease or world.struck_at <= world.now, "no lease was granted"
        assert failed(reply) or dropped.done() or world.now > valid_until, "the copy is stale"
        dropped.cancel()
    check_outcome(reply, await world.values(key), before=[0], after=[1])
