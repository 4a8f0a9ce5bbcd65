"""Sweeps of forwarded writes, pipelines and retries."""

import asyncio
from unittest.mock import patch

from tests.sweeps.client import Failure, failed
from tests.sweeps.disturbances import (
    DISTURBANCES,
    client_connection_reset,
    leader_pause,
    leader_power_loss,
    lost_group,
    own_node_shutdown,
    peer_connection_reset,
    revocation,
    sequencer_crash,
    snapshot_installation,
    split,
)
from tests.sweeps.sweep import sweep
from tests.sweeps.world import KEYS, STEP_S, A, B, World, check_outcome


@sweep(split, peer_connection_reset)
async def test_pipeline_applies_each_write_once_and_in_order(world: World) -> None:
    async with world.swept() as client:
        replies = await client.pipeline(*(f"{x} {key}" for key in KEYS for x in ("GET", "INCR")))
    values = await world.values(*KEYS)
    for read, write, value in zip(replies[::2], replies[1::2], values, strict=True):
        assert failed(read) or read == "1"
        assert failed(write) or write == 2
        check_outcome(write, value, before=1, after=2)


@sweep(*DISTURBANCES, busy=[own_node_shutdown, leader_power_loss, snapshot_installation])
async def test_overlapping_writes_of_all_protocols_apply_once(world: World) -> None:
    async with world.swept() as client:
        first = asyncio.create_task(client.memcached(f"incr {KEYS[0]} 1"))
        await asyncio.sleep(STEP_S)
        replies = await asyncio.gather(
            first,
            client.http(f"POST /v1/keys/{KEYS[2]}/incr"),
            client.redis(f"EVAL return(redis.call('INCR',KEYS[1])) 1 {KEYS[3]}"),
        )
    for reply, value in zip(replies, await world.values(KEYS[0], *KEYS[2:4]), strict=True):
        check_outcome(reply, value, before=1, after=2)


@sweep(client_connection_reset, split, busy=[split, sequencer_crash])
async def test_idempotent_retry_returns_the_first_result(world: World) -> None:
    request = (f"POST /v1/keys/{KEYS[2]}/incr", "Idempotency-Key: once")
    async with world.swept() as client:
        first = await client.http(*request)
    check_outcome(first, await world.values(KEYS[2]), before=[1], after=[2])
    retry = await world.observer.http(*request)
    assert failed(first) or retry == first
    assert [retry["value"]] == await world.values(KEYS[2]) == [2]


@sweep(own_node_shutdown, revocation)
@patch("raftcache.server.http.api.batch.CHUNK_OPERATIONS", 3)
async def test_chunked_batch_reports_each_outcome(world: World) -> None:
    async with world.swept() as client:
        reply = await client.batch([{"op": "incr", "key": key} for key in KEYS])
    results = [reply] * len(KEYS) if failed(reply) else reply
    for result, value in zip(results, await world.values(*KEYS), strict=True):
        assert failed(result) or result == 2
        check_outcome(result, value, before=1, after=2)


@sweep(own_node_shutdown, peer_connection_reset)
@patch("raftcache.cluster.routing.forwarder.FRAGMENT_BYTES", 20)
@patch("raftcache.cache.engine.staging.STAGE_BYTES", 200)
async def test_staged_command_over_http_applies_once(world: World) -> None:
    key = f"{{{A}}}list"
    elements = [letter * 100 for letter in "abcd"]
    async with world.swept() as client:
        reply = await client.http("POST /v1/commands", document=["RPUSH", key, *elements])
    assert failed(reply) or reply == {"result": len(elements)}
    check_outcome(reply, await world.read(f"LRANGE {key} 0 -1"), before=[], after=elements)


@sweep(lost_group, busy=[leader_pause])
async def test_memcached_gat_touches_all_keys(world: World) -> None:
    async with world.swept(atomic=False) as client:
        reply = await client.memcached(f"gat 1000 {A} {B}")
    assert failed(reply) or sum(line.startswith(b"VALUE") for line in reply) == 2
    touched = [await world.read(f"TTL {key}") > 0 for key in (A, B)]
    assert reply is Failure.UNKNOWN or touched == [not failed(reply)] * 2
