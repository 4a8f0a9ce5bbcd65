"""Replies to Redis clients when memory is full of entries that cannot be evicted."""

import pytest

from raftcache.cache.memory_errors import describe_memory_error, with_group
from raftcache.cache.ops import Result, Status
from raftcache.compat.redis.server.replies import OUT_OF_MEMORY
from tests.support.resp.server import Served

EXPLANATION = describe_memory_error(with_group(Result(Status.OUT_OF_MEMORY), 0))
OOM = f"{OUT_OF_MEMORY} {EXPLANATION}".encode()
SMALL = {"groups": 1, "max_memory": 1024 * 1024}
VALUE = bytes(50_000)


def with_settings(**settings: object) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("served", [SMALL | settings], indirect=True)


async def fill(served: Served) -> list[bytes]:
    wire = await served.connect()
    return [await wire.call("SET", f"page:{n}", VALUE) for n in range(20)]


@with_settings(policy="noeviction")
@pytest.mark.parametrize(
    "first", ["redis.call('RPOP', KEYS[1])", "redis.call('DEL', KEYS[3])"], ids=["pop", "delete"]
)
async def test_script_that_starts_with_a_removal_runs_when_full(served: Served, first: str) -> None:
    """Redis checks the memory only until a script's first write, so consumers make progress."""
    wire = await served.connect()
    await wire.call("SET", "{q}:old", "v")
    for size in (50_000, 1000, 20):
        while (await wire.call("RPUSH", "{q}:wait", bytes(size))).startswith(b":"):
            pass
    lock = "redis.call('SET', KEYS[2], string.rep('x', ARGV[1]), 'PX', 30000)"
    keys = 3, "{q}:wait", "{q}:lock", "{q}:old"
    for script, size in ((f"{lock} {first}", 1000), (f"{first} {lock}", 99_000)):
        assert (await wire.call("EVAL", script, *keys, size)).startswith(b"-OOM")
    assert await wire.call("EVAL", f"{first} {lock} return 1", *keys, 1000) == b":1\r\n"


@with_settings(policy="noeviction")
async def test_noeviction_rejects_writes_with_oom(served: Served) -> None:
    replies = await fill(served)
    assert set(replies) == {b"+OK\r\n", b"-" + OOM + b"\r\n"}
    wire = await served.connect()
    for command in (
        ("SET", "new", VALUE),
        ("MSET", "new", VALUE, "other", "1"),
        ("APPEND", "page:0", VALUE),
        ("SETRANGE", "page:0", 50_000, VALUE),
        ("COPY", "page:0", "new"),
        ("EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", 1, "new", VALUE),
    ):
        assert await wire.call(*command) == b"-" + OOM + b"\r\n", command
    await wire.call("MULTI")
    await wire.call("DEL", "few")
    await wire.call("SET", "new", VALUE)
    aborted = b"-EXECABORT Transaction discarded because of: " + OOM + b"\r\n"
    assert await wire.call("EXEC") == aborted
    assert await wire.call("EXPIRE", "page:0", 100) == b":1\r\n"
    assert await wire.call("RENAME", "page:0", "page:zero") == b"+OK\r\n"
    assert await wire.call("DEL", "page:1") == b":1\r\n"
    assert await wire.call("SET", "new", VALUE) == b"+OK\r\n"


@with_settings(no_evict_prefixes=tuple(f"own{n}:" for n in range(64)))
@pytest.mark.parametrize(
    "policy", ["allkeys-lru", "allkeys-s3fifo", "volatile-lru", "volatile-s3fifo"]
)
async def test_locks_and_no_evict_prefixes_survive_any_policy(served: Served, policy: str) -> None:
    for key in ("lock:a", "own63:a", "other"):
        assert await served.call("SET", key, "ann", "EX", 600) == b"+OK\r\n"
    assert await served.call("CONFIG", "SET", "maxmemory-policy", policy) == b"+OK\r\n"
    for number in range(20):
        await served.call("SET", f"page:{number}", VALUE, "EX", 6000)
    assert await served.call("EXISTS", "other") == b":0\r\n"
    assert await served.call("EXISTS", "lock:a", "own63:a") == b":2\r\n"


@pytest.mark.parametrize(
    ("served", "name"),
    [
        ({}, b"cache-lru"),
        ({"policy": "allkeys-lru"}, b"allkeys-lru"),
        ({"policy": "volatile-ttl"}, b"volatile-lru"),
    ],
    indirect=["served"],
)
async def test_eviction_policy_is_reported_by_redis_name(served: Served, name: bytes) -> None:
    assert name in await served.call("CONFIG", "GET", "maxmemory-policy")
    assert b"maxmemory_policy:" + name in await served.call("INFO", "memory")
    for policy in (b"noeviction", name):
        assert await served.call("CONFIG", "SET", "maxmemory-policy", policy) == b"+OK\r\n"
        assert policy in await served.call("CONFIG", "GET", "maxmemory-policy")


@with_settings()
async def test_oom_error_explains_protected_keys(served: Served) -> None:
    wire = await served.connect()
    *_, last = [await wire.call("SET", f"session:{n}", VALUE) for n in range(20)]
    assert last.startswith(b"-OOM command not allowed when used memory > 'maxmemory'. ")
    assert b"cache-lru protects sessions" in last
