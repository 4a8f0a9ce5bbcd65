"""Sweeps of the requests that visit every group."""

from itertools import count
from typing import Any
from unittest.mock import patch

from raftcache.cache.engine.records import StringRecord, decode_page, encode_page
from raftcache.server.http.api.backups import PAGE_TYPE
from tests.sweeps.client import Client, failed
from tests.sweeps.disturbances import (
    competing_transaction,
    competing_writes,
    leadership_transfer,
    lost_group,
    revocation,
    split,
)
from tests.sweeps.sweep import sweep
from tests.sweeps.world import KEYS, A, B, World, check_outcome


@sweep(revocation, split)
@patch("raftcache.cluster.prefix_deletion.MAX_CHUNK_KEYS", 2)
@patch("raftcache.cluster.prefix_deletion.FIRST_KEYS", 3)
async def test_prefix_deletion_is_complete(world: World) -> None:
    async with world.swept(atomic=False) as client:
        reply = await client.http("DELETE /v1/keys?prefix=k:")
    assert failed(reply) or reply == {"deleted": len(KEYS)}
    for value in await world.values(*KEYS):
        check_outcome(reply, value, before=1, after=0)


@sweep(lost_group, split, busy=[leadership_transfer])
async def test_flush_is_complete(world: World) -> None:
    async with world.swept(atomic=False) as client:
        reply = await client.redis("FLUSHALL")
    for value in await world.values(*KEYS):
        check_outcome(reply, value, before=1, after=0)


@sweep(split)
async def test_scan_returns_every_key(world: World) -> None:
    cursor = "0"
    found = set()
    async with world.swept() as client:
        while not failed(reply := await client.redis(f"SCAN {cursor} MATCH k:* COUNT 100")):
            cursor, keys = reply
            found.update(keys)
            if cursor == "0":
                break
    assert failed(reply) or found == {*KEYS}


@sweep(split)
async def test_listing_returns_every_key_once(world: World) -> None:
    async with world.swept() as client:
        reply = await client.http("GET /v1/keys?prefix=k:&values=true")
    assert failed(reply) or [entry["key"] for entry in reply["entries"]] == sorted(KEYS)


@sweep(competing_transaction, competing_writes)
async def test_backup_is_a_snapshot(world: World) -> None:
    async with world.swept() as client:
        backup = await client.http("POST /v1/backups")
    if failed(backup) or any(x["node"] not in world.cluster.nodes for x in backup["groups"]):
        await world.values(A, B)  # the groups must resume
        return
    records = await _download(world.observer, backup)
    assert sorted(key for key, _ in records if key in KEYS) == sorted(KEYS)
    values = [int(dict(records)[key]) for key in (A, B)]
    await world.check_serializable(values, lambda a, b: ([a, b], a, b))


async def _download(client: Client, backup: Any) -> list[tuple[str, bytes]]:
    records = []
    for group, source in enumerate(backup["groups"]):
        path = f"/v1/backups/{backup['id']}?group={group}&node={source['node']}"
        for page in count():
            if (response := await client.response(f"GET {path}&page={page}")).status == 204:
                break
            records += decode_page(response.body)
    return [(x.key.decode(), x.value) for x in records if isinstance(x, StringRecord)]


@sweep(lost_group, split)
async def test_restore_stores_each_key_once(world: World) -> None:
    request = ("POST /v1/restore?session=s&time=1", f"Content-Type: {PAGE_TYPE}")
    page = encode_page([StringRecord(key.encode(), 0, b"5") for key in KEYS])
    async with world.swept(atomic=False) as client:
        reply = await client.response(*request, body=page)
    values = await world.values(*KEYS)
    for value in values:
        check_outcome(reply, value, before=1, after=5)
    await world.observer.pipeline(*(f"INCR {key}" for key in KEYS))
    assert (await world.observer.response(*request, body=page)).status == 200
    assert await world.values(*KEYS) == [6 if value == 5 else 5 for value in values]
