"""Sweeps of cross-group transactions, which must be atomic and serializable."""

from unittest.mock import patch

from tests.sweeps.client import failed
from tests.sweeps.disturbances import (
    DISTURBANCES,
    client_connection_reset,
    competing_transaction,
    competing_write_and_read,
    competing_writes,
    leader_pause,
    leadership_transfer,
    lost_group,
    revocation,
    sequencer_crash,
    split,
)
from tests.sweeps.sweep import sweep
from tests.sweeps.world import INITIAL, KEYS, A, B, World, check_outcome


@sweep(leadership_transfer, lost_group, split)
async def test_mset_is_atomic(world: World) -> None:
    await world.transaction([f"MSET {A} 5 {B} 6"], lambda a, b: ("OK", 5, 6))


@sweep(competing_transaction, competing_writes)
async def test_mget_is_atomic(world: World) -> None:
    await world.transaction([f"MGET {A} {B}"], lambda a, b: ([str(a), str(b)], a, b))


@sweep(*DISTURBANCES, busy=[sequencer_crash, split, leader_pause, revocation])
async def test_multi_is_atomic(world: World) -> None:
    commands = ["MULTI", f"INCR {A}", f"INCR {B}", "EXEC"]
    await world.transaction(commands, _increment_both)


@sweep(competing_transaction, competing_writes)
async def test_watch_detects_a_write_in_another_group(world: World) -> None:
    assert await world.client.redis(f"WATCH {B}") == "OK"
    await world.transaction(
        ["MULTI", f"INCR {A}", "EXEC"],
        lambda a, b: ([a + 1], a + 1, b) if b == INITIAL[1] else (None, a, b),
    )


@sweep(competing_writes)
async def test_rename_is_atomic(world: World) -> None:
    await world.transaction([f"RENAME {A} {B}"], lambda a, b: ("OK", 0, a))


@sweep(competing_write_and_read)
async def test_script_has_no_write_skew(world: World) -> None:
    script = f"return(redis.call('INCRBY',KEYS[1],redis.call('GET','{B}')))"
    await world.transaction([f"EVAL {script} 1 {A}"], lambda a, b: (a + b, a + b, b))


@sweep(competing_transaction, competing_writes)
async def test_script_reads_one_instant(world: World) -> None:
    script = f"return{{redis.call('GET','{B}')+0,redis.call('GET','{A}')+0}}"
    await world.transaction([f"EVAL {script} 0"], lambda a, b: ([b, a], a, b))


@sweep(client_connection_reset, sequencer_crash)
async def test_atomic_batch_applies_once_with_its_retry(world: World) -> None:
    batch = {"atomic": True, "operations": [{"op": "incr", "key": key} for key in (A, B)]}
    async with world.swept() as client:
        first = await client.batch(batch, "Idempotency-Key: once")
    await world.check_serializable(first, _increment_both)
    retry = await world.observer.batch(batch, "Idempotency-Key: once")
    assert not failed(retry)
    assert failed(first) or retry == first
    await world.check_serializable(retry, _increment_both)


@sweep(revocation)
@patch.multiple("raftcache.cluster.txn.slices", MAX_ATOMIC_OPERATIONS=3, SLICE_KEYS=2)
async def test_sliced_mset_is_atomic(world: World) -> None:
    async with world.swept() as client:
        reply = await client.redis("MSET " + " ".join(f"{key} 2" for key in KEYS))
    check_outcome(reply, {*await world.values(*KEYS)}, before={1}, after={2})


def _increment_both(a: int, b: int) -> tuple[list[int], int, int]:
    return [a + 1, b + 1], a + 1, b + 1
