"""``CONFIG``: changing settings at runtime, and the errors for those that cannot be changed."""

import pytest
from structlog.testing import capture_logs

from tests.support.resp.server import Served


async def config_get(served: Served, name: str) -> bytes:
    """Return the value that ``CONFIG GET`` reports for ``name``."""
    return (await served.call("CONFIG", "GET", name)).split(b"\r\n")[4]


async def test_config_set_is_all_or_nothing(served: Served) -> None:
    rejected = await served.call("CONFIG", "SET", "slowlog-max-len", 7, "maxclients", 0)
    assert b"'maxclients'" in rejected
    assert await config_get(served, "slowlog-max-len") == b"128"
    changed = ["slowlog-max-len", 7, "slowlog-log-slower-than", 0, "maxclients", 20]
    assert await served.call("CONFIG", "SET", *changed) == b"+OK\r\n"
    for _ in range(10):
        await served.call("GET", "key")
    assert await served.call("SLOWLOG", "LEN") == b":7\r\n"
    for _ in range(20):
        wire = await served.connect()
    assert await wire.reply() == b"-ERR max number of clients reached\r\n"


async def test_config_set_rejects_more_clients_than_the_memory_holds(served: Served) -> None:
    served.server.context.max_client_slots = 30
    assert b"memory for 30 clients" in await served.call("CONFIG", "SET", "maxclients", 31)
    assert await served.call("CONFIG", "SET", "maxclients", 30) == b"+OK\r\n"


async def test_config_set_timeout_disconnects_idle_client(served: Served) -> None:
    idle = await served.connect()
    await idle.call("PING")
    assert await served.call("CONFIG", "SET", "timeout", "1") == b"+OK\r\n"
    assert await idle.reply() == b"", "the connection must be closed"


@pytest.mark.parametrize(
    ("name", "equivalent"), [("requirepass", "password"), ("proto-max-bulk-len", "max_value_bytes")]
)
async def test_config_set_of_startup_setting_names_equivalent(
    served: Served, name: str, equivalent: str
) -> None:
    rejected = await served.call("CONFIG", "SET", name, "1000000")
    assert rejected.startswith(b"-ERR CONFIG SET failed (possibly related to argument '")
    assert f"set {equivalent} in the raftcache configuration".encode() in rejected


async def test_maxmemory_clients_must_fit_largest_request(served: Served) -> None:
    """Otherwise, a client that sends such a request would be evicted."""
    rejected = await served.call("CONFIG", "SET", "maxmemory-clients", "10mb")
    assert b"argument must be between 67108864 and" in rejected


async def test_maxmemory_clients_cannot_take_the_memory_of_the_data(served: Served) -> None:
    rejected = await served.call("CONFIG", "SET", "maxmemory-clients", "1gb")
    assert b"raise max_memory_clients in the raftcache configuration" in rejected


async def test_maxmemory_clients_applies_to_the_whole_pool(served: Served) -> None:
    assert await served.call("CONFIG", "SET", "maxmemory-clients", "64mb") == b"+OK\r\n"
    assert served.server.context.clients.memory.max_bytes == 2**26
    assert served.node.client_memory.limit == served.redis.allowance.max_bytes == 2**26
    assert served.redis.reply_builder.limit == 2**24


async def test_key_miss_notifications_are_rejected(served: Served) -> None:
    assert b"key-miss events" in await served.call("CONFIG", "SET", "notify-keyspace-events", "Em")


async def test_maxmemory_and_policy_apply_to_all_groups(served: Served) -> None:
    settings = ["maxmemory", "100mb", "maxmemory-policy", "volatile-lru"]
    assert await served.call("CONFIG", "SET", *settings) == b"+OK\r\n"
    assert await config_get(served, "maxmemory") == b"%d" % (100 * 1024**2)
    assert await config_get(served, "maxmemory-policy") == b"volatile-lru"
    assert b"maxmemory_human:100.00M" in await served.call("INFO", "memory")
    assert await served.call("CONFIG", "SET", "maxmemory-policy", "allkeys-s3fifo") == b"+OK\r\n"
    assert {group.policy for group in served.node.status().groups} == {"allkeys-s3fifo"}
    assert await config_get(served, "maxmemory") == b"%d" % (100 * 1024**2)
    rejected = await served.call("CONFIG", "SET", "maxmemory-policy", "lru-ish")
    assert b"argument(s) must be one of the following: cache-lru, " in rejected


@pytest.mark.parametrize(
    ("alias", "effective"),
    [
        ("allkeys-lfu", "allkeys-s3fifo"),
        ("allkeys-random", "allkeys-lru"),
        ("volatile-lfu", "volatile-s3fifo"),
        ("volatile-random", "volatile-lru"),
        ("volatile-ttl", "volatile-lru"),
    ],
)
async def test_policy_alias_is_substituted_and_logged_once(
    served: Served, alias: str, effective: str
) -> None:
    with capture_logs() as logs:
        rejected = await served.call("CONFIG", "SET", "maxmemory-policy", alias, "maxclients", 0)
        assert rejected.startswith(b"-ERR")
        for name in alias.upper(), effective, alias:
            assert await served.call("CONFIG", "SET", "maxmemory-policy", name) == b"+OK\r\n"
            assert await config_get(served, "maxmemory-policy") == effective.encode()
    (line,) = (x for x in logs if x["event"] == "substituting eviction policy")
    assert (line["requested"], line["substitute"]) == (alias, effective)


async def test_no_effect_settings_round_trip(served: Served) -> None:
    """Applications read these settings at startup and restore them at shutdown."""
    assert await config_get(served, "hz") == b"10"
    assert await served.call("CONFIG", "SET", "hz", "50") == b"+OK\r\n"
    assert await config_get(served, "hz") == b"50"
    assert b"Unknown option" in await served.call("CONFIG", "SET", "hertz", "50")


async def test_maxmemory_0_restores_configured_limit(served: Served) -> None:
    configured = await config_get(served, "maxmemory")
    assert await served.call("CONFIG", "SET", "maxmemory", "100mb") == b"+OK\r\n"
    assert await config_get(served, "maxmemory") != configured
    assert await served.call("CONFIG", "SET", "maxmemory", "0") == b"+OK\r\n"
    assert await config_get(served, "maxmemory") == configured
