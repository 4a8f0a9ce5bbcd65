"""Clients that choose colliding keys, members, operations and scripts."""

import _imp
import random
from collections.abc import Iterator
from hashlib import blake2b
from itertools import count, islice
from zlib import crc32

import pytest

from raftcache.cache.engine import sessions
from raftcache.cache.keyspace.table import REMOVAL_BUCKETS
from raftcache.cache.ops import (
    Atomic,
    Clear,
    Delete,
    Detach,
    Divide,
    Incr,
    ReadUnchanged,
    Set,
    SetMany,
    Simple,
    Status,
    TakeRefreshLease,
    watch_token,
)
from raftcache.cache.types.hashing import hash_of
from raftcache.cluster.txn import slices
from raftcache.compat.redis.scripting import script_cache, scripts
from tests.support.cache.operations import apply_ops
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import configured, snapshot_of
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client


def names() -> Iterator[bytes]:
    return (b"{a}%d" % number for number in count())


def test_key_hash_equals_its_specification() -> None:
    """CPython provides SipHash-1-3 for its bytecode files."""
    rng = random.Random(0)
    for length in range(300):
        key = rng.randbytes(length)
        seed = rng.getrandbits(63)
        assert hash_of(key, seed) == int.from_bytes(_imp.source_hash(seed, key), "little")


def test_scan_order_differs_between_clusters_but_not_between_replicas() -> None:
    orders = []
    for groups in (1, 2):  # for different random numbers
        stage = Stage(groups=groups)
        stage.batch([Set(key, b"") for key in islice(names(), 40)])
        group = stage.slots.group_of(b"a")
        orders.append(stage.scan(group))
        first, cursor = stage.page(group)
        stage.lead(group, stage.followers(group)[0])
        assert first + stage.scan(group, cursor) == orders[-1]
    assert orders[0] != orders[1]


def test_seed_survives_flush_snapshot_and_split() -> None:
    parent = configured()
    parent.cache.set_seed(7)
    apply_ops(parent, Clear(), TakeRefreshLease(b"k", 0, 1000), Divide())
    parent = restore_machine(snapshot_of(parent))
    for machine in (parent, parent.detach(Detach(1))):
        assert machine.cache.table.seed == 7
        assert [*machine.cache.refresh_leases.table] == [hash_of(b"k", 7)]
        assert machine.cache.refresh_leases.token(b"k", 0)


def test_watch_is_aborted_only_by_keys_in_its_secret_bucket() -> None:
    stage = Stage()
    group = stage.slots.group_of(b"a")
    secret = stage.node().replicas[group].machine.cache.table.seed
    for seed, status in ((0, Status.OK), (secret, Status.PRECONDITION_FAILED)):
        bucket = hash_of(b"a", seed) % REMOVAL_BUCKETS
        other = next(key for key in names() if hash_of(key, seed) % REMOVAL_BUCKETS == bucket)
        token = watch_token(stage.submit(ReadUnchanged((b"a",), 0), group))
        stage.batch([Set(other, b""), Delete(other)])
        assert stage.write(Atomic((Incr(b"{a}n"),), watched=((b"a", token),))).status is status


def test_members_are_scanned_in_the_order_of_a_cryptographic_hash() -> None:
    client = Client(Stage(), "n1")
    members = [b"x" * length for length in range(300)]
    client.pipeline(*(("SADD", "k", member) for member in members))
    cursors = {x: b"%d" % int.from_bytes(blake2b(x).digest()[:6]) for x in members}
    replies = client.pipeline(*(("SSCAN", "k", cursors[x], "COUNT", "1") for x in members))
    assert [reply.split(b"\r\n")[-2] for reply in replies] == members


def sliced(*ops: Simple, independent: bool = False) -> list[slices.Slice]:
    steps = slices.split_into_slices(Atomic(ops, independent=independent), lambda _: 0, long=True)
    with pytest.raises(StopIteration) as done:
        while True:
            next(steps)
    return list(done.value.value)


@pytest.mark.parametrize("limit", ["SLICE_KEYS", "SLICE_BYTES"])
def test_keys_of_one_bucket_are_sliced_in_a_common_order(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, limit, 1 if limit == "SLICE_KEYS" else 100)
    items = [(x, bytes(100)) for x in islice((x for x in names() if crc32(x) % 256 == 0), 300)]
    whole = sliced(SetMany(tuple(items)), independent=True)
    assert max(slices.count_keys(each.ops) for each in whole) <= slices.BUCKET_SLICES
    whole = sliced(*(Set(*item) for item in items))
    ranks = {op.key: rank for rank, each in enumerate(whole) for op in each.ops}
    assert len(ranks) == len(items)
    part = sliced(*(Set(*item) for item in items[::-3]))
    order = [rank for each in part for rank in sorted(ranks[op.key] for op in each.ops)]
    assert order == sorted(order)


def test_colliding_operations_cannot_swap_results_of_different_shapes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("mmh3.mmh3_x64_128_digest", lambda _: bytes(16))
    ops = Set(b"k", b""), Incr(b"k"), Atomic((Incr(b"k"),)), Atomic((Incr(b"k"),) * 2)
    assert len({*map(sessions.fingerprint, ops)}) == len(ops)


def test_script_with_the_digest_of_another_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (scripts, script_cache):
        monkeypatch.setattr(module, "sha_of", lambda _: b"0" * 40)
    client = Client(Stage(), "n1")
    assert client.pipeline(("EVAL", "return 1", "0")) == [b":1\r\n"]
    for reply in client.pipeline(("EVAL", "return 2", "0"), ("SCRIPT", "LOAD", "return 2")):
        assert b"same SHA-1 digest" in reply
