"""Tests for the leader's side of near caches, in virtual time.

Unless a test registers a ``Holder``, the holder never acknowledges a revocation.
"""

import itertools
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cache.command_batch import CommandBatch, decode_commands, find_prefixed_writes
from raftcache.cache.engine import staging
from raftcache.cache.engine.records import StringRecord
from raftcache.cache.engine.written_keys import written_keys
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import (
    AcquireLease,
    Atomic,
    Delete,
    DeleteMany,
    Get,
    Idempotent,
    Incr,
    Move,
    Restore,
    Result,
    Set,
    SetMany,
    Status,
)
from raftcache.cluster import packing
from raftcache.cluster.replica import near_holders, near_leases
from raftcache.cluster.replica.near_leases import NearLeases
from raftcache.cluster.replica.proposer import WaitReason
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands.rendering import checked
from raftcache.compat.redis.server.commands import transactions
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

LEASE_S = 0.5
PROMPT_S = 0.1
"""Upper bound for a request that waits for no lease."""
SET_ALL = "for i = 1, #ARGV do redis.call('SET', ARGV[i], 'new') end return 1"
_holders = (f"{number:032x}.n1" for number in itertools.count())
_numbers = itertools.count()


def start(**settings: Any) -> Stage:
    stage = Stage(durable=False, near_cache_prefixes=("near:",), **settings)
    for group in range(2):
        stage.lead(group, "n1")
    stage.wait(LEASE_S)
    return stage


@pytest.fixture(autouse=True)
def no_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(near_holders, "SUSPENDED_LEASES", 0)


@pytest.fixture(scope="module")
def shared_stage() -> Stage:
    return start(leader_placement="follow")


@pytest.fixture
def stage(shared_stage: Stage, busy_run: bool) -> Stage:
    if busy_run:
        return start(leader_placement="follow")
    shared_stage.wait(near_leases.MAX_COOLDOWN_S)
    return shared_stage


def new_key(stage: Stage, group: int = 0, prefix: str = "near:") -> str:
    names = (f"{prefix}{number}" for number in _numbers)
    return next(name for name in names if stage.slots.group_of(name.encode()) == group)


def acquire(stage: Stage, key: str, holder: str = "", user: str = "ann") -> Result | None:
    """Request a lease through a follower, and return the grant."""
    op = AcquireLease(key.encode(), holder or next(_holders), "n1", user)
    result = stage.submit(op, stage.slots.group_of(op.key), "n2")
    return result.parts[0] if result.parts else None


def leases(stage: Stage, group: int = 0) -> NearLeases:
    return stage.node(stage.leader(group)).replicas[group].leases


def duration(stage: Stage, action: Callable[[], object]) -> float:
    started = stage.scheduler.now
    action()
    return stage.scheduler.now - started


def waits_one_lease(seconds: float) -> bool:
    return 0.9 * LEASE_S < seconds < LEASE_S + PROMPT_S


WRITES = [
    ["SET <k> new"],
    ["DEL <k>"],
    ["PEXPIRE <k> 100000"],
    ["APPEND <k> x"],
    ["SETRANGE <k> 1 x"],
    ["GETDEL <k>"],
    ["RENAME <k> <same>"],
    ["RENAME <k> <other>"],
    ["SET <same> 1", "COPY <same> <k> REPLACE"],
    ["SADD <other> a", "SUNIONSTORE <k> <other>"],
    ["MSET <same> 1 <k> new"],
    ["MSET <other> 1 <k> new"],
    ["DEL <other> <k>"],
    ["MULTI", "SET <k> new", "LPUSH <same> a", "EXEC"],
    ["MULTI", "SETRANGE <k> 0 x", "LPUSH <other> a", "EXEC"],
    ["EVAL <script> 1 <same> <k>"],
    ["EVAL <script> 1 <other> <k> <other>"],
    ["FLUSHALL"],
]


@also_busy
@pytest.mark.slow
@pytest.mark.parametrize("commands", WRITES, ids=" ".join)
def test_write_waits_one_lease_and_delays_no_other_client(
    stage: Stage, commands: list[str]
) -> None:
    names = {"<k>": new_key(stage), "<script>": SET_ALL}
    names |= {"<same>": new_key(stage, 0, "a"), "<other>": new_key(stage, 1, "a")}
    version = stage.set(names["<k>"].encode(), b"old").version
    assert acquire(stage, names["<k>"])
    writer = Client(stage, "n2")
    started = stage.scheduler.now
    bystanders = [writer.another() for _ in range(4)]
    writer.send(*(tuple(names.get(x, x) for x in each.split()) for each in commands))
    for _ in range(3):  # the first round shares its batches with the write
        a, b, c, d, e, f = (new_key(stage, number % 2, "b") for number in range(6))
        bystanders[0].send(("SET", a, "1"))
        bystanders[1].send(("MSET", b, "1", c, "1"))
        bystanders[2].send(("EVAL", SET_ALL, "2", d, e, d, e))
        bystanders[3].send(("EVAL", SET_ALL, "1", f, f))
        replies: list[bytes] = []
        seconds = duration(stage, lambda: replies.extend(x.replies(1)[0] for x in bystanders))  # noqa: B023
        assert replies == [b"+OK\r\n", b"+OK\r\n", b":1\r\n", b":1\r\n"] and seconds < PROMPT_S
        assert stage.read(names["<k>"].encode()).version == version
        assert acquire(stage, names["<k>"]) is None
        stage.wait(0.1)
    assert not any(reply.startswith(b"-") for reply in writer.replies(len(commands)))
    assert waits_one_lease(stage.scheduler.now - started)
    assert stage.read(names["<k>"].encode()).version != version


@also_busy
def test_packed_transaction_waits_for_lease(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "LARGE_BYTES", 0)
    key = new_key(stage)
    other = new_key(stage, 0, "a")
    client = Client(stage, "n2")
    client.pipeline(("MULTI",), ("SADD", other, "a"), ("SET", key, "new"))
    assert acquire(stage, key)
    with patch.object(packing, "unpack", wraps=packing.unpack) as unpack:
        assert waits_one_lease(duration(stage, lambda: client.pipeline(("EXEC",))))
    assert unpack.call_count > 1 and stage.read(key.encode()).value == b"new"


@also_busy
def test_lease_is_denied_while_a_write_is_in_flight() -> None:
    stage = start(leader_placement="follow")
    key = new_key(stage)
    leader = stage.node()
    assert acquire(stage, new_key(stage))
    results = list[Result]()
    log = leader.raft_logs[0]
    before = log.last_index
    deadline = leader.now() + 5.0
    leader.submit(
        RequestContext(deadline),
        [AcquireLease(key.encode(), next(_holders), "n1", "ann")],
        results.extend,
    )
    stage.wait(0.0)
    replication = leader.replicas[0].raft.replication
    with patch.object(replication, "advance_commit"):  # the read is confirmed first
        write = leader.write(RequestContext(deadline), Set(key.encode(), b"new"))
        stage.until(lambda: bool(results))
    assert log.last_index > before and not write.done()
    assert (results[0].status, results[0].parts) == (Status.NOT_FOUND, ())


@also_busy
def test_isolated_leader_grants_no_lease() -> None:
    stage = start(leader_placement="follow")
    stage.isolate("n1")
    result = stage.submit(AcquireLease(new_key(stage).encode(), next(_holders), "n1", "ann"), 0)
    assert (result.status, result.parts) == (Status.UNAVAILABLE, ())


@also_busy
def test_restore_waits_for_lease(stage: Stage) -> None:
    key = new_key(stage)
    first = new_key(stage, 0, "a").encode()
    page = msgspec.msgpack.encode(
        [StringRecord(key=x, value=b"v", expires_ms=0, flags=0) for x in (first, key.encode())]
    )
    assert acquire(stage, key)
    assert waits_one_lease(duration(stage, lambda: stage.write(Restore(first, page))))
    assert stage.read(key.encode()).value == b"v"


@also_busy
def test_blocked_client_waits_for_lease_on_destination(stage: Stage) -> None:
    source = new_key(stage, 0, "a")
    destination = new_key(stage)
    consumer = Client(stage, "n2")
    consumer.send(("BLMOVE", source, destination, "LEFT", "LEFT", "0"))
    stage.wait(0.05)
    assert acquire(stage, destination)
    assert duration(stage, lambda: consumer.another().pipeline(("RPUSH", source, "x"))) < PROMPT_S
    assert waits_one_lease(duration(stage, lambda: consumer.replies(1)))
    assert consumer.pipeline(("LLEN", destination), ("LLEN", source)) == [b":1\r\n", b":0\r\n"]


@also_busy
def test_copy_granted_while_effects_are_staged_is_revoked(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "STAGE_ITEMS", 1)
    key = new_key(stage)
    others = [new_key(stage, 0, "a") for _ in range(30)]
    client = Client(stage, "n1")
    replica = stage.node().replicas[0]
    client.send(("EVAL", SET_ALL, "1", others[0], key, *others))
    stage.until(lambda: bool(replica.machine.cache.staged))
    assert acquire(stage, key)
    assert 0.9 * LEASE_S < duration(stage, lambda: client.replies(1)) < 2 * LEASE_S
    assert stage.read(key.encode()).value == b"new"


@also_busy
def test_delayed_pipeline_keeps_its_order(stage: Stage) -> None:
    key = new_key(stage)
    other = new_key(stage, 0, "a")
    client = Client(stage, "n2")
    assert acquire(stage, key)
    client.send(("SET", key, "1"), ("SET", other, "1"), ("GET", key))
    client.another().send(("SET", new_key(stage, 0, "a"), "1"))
    stage.wait(LEASE_S / 2)
    assert stage.read(other.encode()).status is Status.NOT_FOUND
    assert client.replies(3) == [b"+OK\r\n", b"+OK\r\n", b"$1\r\n1\r\n"]


@also_busy
def test_reads_and_watched_keys_revoke_nothing(stage: Stage) -> None:
    key = new_key(stage)
    other = new_key(stage, 0, "a")
    client = Client(stage, "n2")
    assert acquire(stage, key)
    commands = [("SET", other, "1"), ("GET", key), ("WATCH", key), ("MULTI",), ("GET", key)]
    commands += [("SET", other, "2"), ("EXEC",), ("EVAL", "redis.call('GET', KEYS[1])", "1", key)]
    assert duration(stage, lambda: client.pipeline(*commands)) < PROMPT_S


@also_busy
def test_acknowledgment_ends_the_wait(stage: Stage) -> None:
    key = new_key(stage)
    node = stage.node("n3")
    holder = node.holders.open()
    op = AcquireLease(key.encode(), holder.id, "n3")
    (first,) = stage.submit(op, 0).parts

    async def acknowledge() -> None:
        ((number, keys),) = await holder.take()
        assert keys == [key.encode()]
        assert holder.acknowledge(number) and not holder.acknowledge(number)

    node.runtime.spawn(acknowledge(), "holder")
    assert duration(stage, lambda: stage.set(key.encode(), b"v")) < PROMPT_S
    stage.wait(PROMPT_S)
    (second,) = stage.submit(op, 0).parts
    assert (second.version, second.number) == (first.version, 450)
    node.process.call_soon(holder.release)
    assert duration(stage, lambda: stage.set(key.encode(), b"w")) < PROMPT_S
    holder.close()


@also_busy
def test_writes_wait_for_the_revocation_of_their_own_key(stage: Stage) -> None:
    node = stage.node()
    holder = stage.node().holders.open()
    acknowledged = new_key(stage)
    ignored = new_key(stage)
    for key in (acknowledged, ignored):
        assert acquire(stage, key, holder.id)
    writes = []
    for key in (acknowledged, ignored, ignored):
        writes.append(node.write(RequestContext(node.now() + 5), Set(key.encode(), b"v")))
        stage.wait(0.02)

    async def acknowledge_first() -> None:
        holder.acknowledge((await holder.take())[0][0])
        holder.close()

    node.runtime.spawn(acknowledge_first(), "holder")
    stage.wait(PROMPT_S)
    assert [write.done() for write in writes] == [True, False, False]
    assert acquire(stage, ignored) is None
    stage.result(writes[-1])


@also_busy
def test_holder_that_keeps_reading_is_not_renewed_and_loses_its_session(stage: Stage) -> None:
    key = new_key(stage)
    other = new_key(stage)
    holder = next(_holders)
    node = stage.node()
    first = acquire(stage, key, holder)
    timeouts = node.holders.counters.timeouts["ann"]
    write = node.write(RequestContext(node.now() + 5), Set(key.encode(), b"v"))
    started = stage.scheduler.now
    while not write.done():
        stage.wait(0.02)
        grant = acquire(stage, other, holder)
        assert first and grant and (grant.version, grant.number) == (first.version, 0)
    assert waits_one_lease(stage.scheduler.now - started)
    assert duration(stage, lambda: stage.set(other.encode(), b"v")) < PROMPT_S
    stage.wait(3 * LEASE_S)
    grant = acquire(stage, key, holder)
    assert first and grant and grant.version != first.version and grant.number > 0
    assert node.holders.counters.timeouts["ann"] > timeouts


@also_busy
def test_revocation_of_all_copies_delays_no_write_to_other_keys(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(near_leases, "MAX_REVOKED_BYTES", 0)
    key = new_key(stage)
    held = new_key(stage)
    other = new_key(stage)
    holder = next(_holders)
    assert acquire(stage, key, holder) and acquire(stage, held, holder)
    node = stage.node()
    started = stage.scheduler.now
    node.write(RequestContext(node.now() + 5), Set(key.encode(), b"v"))
    stage.wait(0.02)
    assert duration(stage, lambda: stage.set(other.encode(), b"v")) < PROMPT_S
    stage.set(held.encode(), b"v")
    assert waits_one_lease(stage.scheduler.now - started)


@also_busy
def test_only_strings_and_missing_keys_with_the_prefix_are_granted(stage: Stage) -> None:
    collection = new_key(stage)
    expiring = new_key(stage)
    Client(stage, "n1").pipeline(("RPUSH", collection, "a"), ("SET", expiring, "v", "PX", "10000"))
    assert acquire(stage, collection) is None
    assert acquire(stage, new_key(stage, 0, "a")) is None
    grant = acquire(stage, expiring)
    assert grant and 8500 < grant.ttl_ms < 9000
    unknown_node = AcquireLease(expiring.encode(), next(_holders), "n9")
    assert stage.submit(unknown_node, 0).parts == ()


@also_busy
def test_new_leader_delays_only_writes_to_cacheable_keys() -> None:
    stage = start()
    node = stage.node()
    stage.result(node.balancer.transfer(0, "n2", node.now() + 1))  # balancing does not undo this
    assert duration(stage, lambda: stage.set(new_key(stage, 0, "a").encode(), b"v")) < PROMPT_S
    assert 0.3 < duration(stage, lambda: stage.set(new_key(stage).encode(), b"v")) < LEASE_S + 0.1
    assert duration(stage, lambda: stage.set(new_key(stage).encode(), b"v")) < PROMPT_S


def test_sessions_stay_within_limits_and_vanish(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(near_leases, "IDLE_LEASES", 4)
    stage = start(max_near_cache_memory=2 * 4000, max_near_cache_holders=2)
    small = next(_holders)
    large = next(_holders)
    key = new_key(stage)
    first = acquire(stage, key, small)
    assert acquire(stage, key, large) and acquire(stage, key) is None
    granted = [acquire(stage, new_key(stage), large) for _ in range(30)]
    assert granted[0] and granted[-1] is None and leases(stage).bytes < 4200
    for _ in range(8):
        stage.wait(LEASE_S / 2)
        grant = acquire(stage, key, small)
        assert first and grant and grant.version == first.version
    assert [*leases(stage).sessions] == [small]
    stage.wait(7 * LEASE_S)
    assert (leases(stage).sessions, leases(stage).bytes) == ({}, 0)


_keys = st.sampled_from([b"", b"n", b"near:", b"near:1", b"a", b"anear:"])
_simple = st.one_of(
    st.builds(Get, _keys),
    st.builds(Set, _keys, _keys),
    st.builds(Delete, _keys),
    st.builds(Incr, _keys),
    st.builds(Move, _keys, _keys),
    st.builds(SetMany, st.tuples(st.tuples(_keys, _keys), st.tuples(_keys, _keys))),
    st.builds(DeleteMany, st.tuples(_keys, _keys)),
)
_writes = _simple | st.builds(Atomic, st.tuples(_simple, _simple))


@given(st.lists(_writes | st.builds(Idempotent, _keys, st.just(1), _writes), max_size=6))
def test_find_prefixed_writes_misses_no_write(ops: list[Any]) -> None:
    prefixes = (b"near:", b"x")
    batch = CommandBatch(ops)
    expected = {index for index, op in enumerate(ops) if written_keys(op, prefixes)}
    for each in (batch, decode_commands(batch.encode())):
        assert expected <= {*find_prefixed_writes(each, prefixes)}


def test_find_prefixed_writes_rules_out_reads_and_other_keys() -> None:
    ops = CommandBatch([Get(b"near:"), Set(b"near:1", b""), Set(b"a", b"near:"), Incr(b"near:")])
    assert find_prefixed_writes(decode_commands(ops.encode()), (b"near:",)) == [1, 3]


@also_busy
def test_settings_that_waited_for_a_lease_overtake_writes_that_wait_for_memory() -> None:
    """The settings carry the larger budget, so they must not queue behind those writes."""
    stage = start(leader_placement="follow", max_memory=4 * 2**20, max_value_bytes=2**21)
    replica = stage.node("n1").replicas[1]
    results = list[Result]()
    stage.wait(1.0)
    assert acquire(stage, new_key(stage, 1)) is not None
    for node in stage.cluster.nodes.values():
        node.reports.settings = msgspec.structs.replace(
            node.reports.settings, near_cache_lease_ms=250
        )
        node.reports.send_soon()
    stage.until(lambda: bool(replica.leases._waiting))
    large = Set(stage.key_of(1), bytes(replica.machine.settings.budget_bytes + 1000))
    stage.node("n1").submit(RequestContext(stage.node("n1").now() + 5), (large,), results.extend)
    stage.until(lambda: replica.proposer.waits_for is WaitReason.MEMORY_BUDGET)
    assert duration(stage, lambda: stage.until(lambda: bool(results))) < LEASE_S + PROMPT_S
    assert results[0].status is Status.CREATED


def test_timeouts_are_counted_for_a_bounded_number_of_users(stage: Stage) -> None:
    key = new_key(stage)
    timeouts = stage.node().holders.counters.timeouts
    stage.wait(4 * LEASE_S)  # until the leases of earlier tests have been counted
    timeouts.clear()
    timeouts.update(f"user-{number}" for number in range(256))
    assert acquire(stage, key, next(_holders))
    stage.set(key.encode(), b"v")
    stage.wait(4 * LEASE_S)
    assert (len(timeouts), timeouts["ann"], timeouts["user-0"]) == (256, 1, 0)


@also_busy
@pytest.mark.parametrize("line", ["EVAL redis.call('SET',KEYS[1],1) 1 {}", "HSET {} f v"])
def test_pipeline_waits_one_lease_for_holders_that_renew(stage: Stage, line: str) -> None:
    keys = [new_key(stage) for _ in range(4)]
    client = Client(stage, "n2")
    assert all(acquire(stage, key) for key in keys)
    client.send(*(tuple(line.format(key).split()) for key in keys))
    stage.wait(LEASE_S / 2)
    assert not any(acquire(stage, key) for key in keys)
    assert duration(stage, lambda: client.replies(len(keys))) < LEASE_S / 2 + PROMPT_S


@also_busy
def test_new_holder_id_does_not_evade_the_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    stage = start(leader_placement="follow")
    for group in range(2):
        key = new_key(stage, group)
        assert acquire(stage, key) and acquire(stage, key)
        stage.set(key.encode(), b"new")
    key = new_key(stage)
    assert not acquire(stage, key) and acquire(stage, key, user="bob")
    stage.wait(near_holders.SUSPENDED_LEASES * LEASE_S)
    assert acquire(stage, key)


@also_busy
def test_timeout_behind_a_lease_names_the_cause(stage: Stage) -> None:
    key = new_key(stage)
    assert acquire(stage, key)
    with pytest.raises(RedisError, match="near cache lease"):
        checked(stage.write(Set(key.encode(), b"new"), timeout_s=0.8 * LEASE_S))
