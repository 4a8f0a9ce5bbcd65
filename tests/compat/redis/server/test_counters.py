"""Client and command counters, as reported by ``INFO`` and ``/metrics``."""

from tests.support.resp.server import Served


async def info(served: Served, section: str) -> dict[str, str]:
    reply = (await served.call("INFO", section)).decode()
    lines = [line for line in reply.split("\r\n") if ":" in line]
    return dict(line.split(":", 1) for line in lines)


def calls(fields: dict[str, str], command: str) -> int:
    text = fields[f"cmdstat_{command}"].split(",")[0]
    return int(text.removeprefix("calls="))


async def test_commandstats_count_calls_by_name(served: Served) -> None:
    wire = await served.connect()
    for key in "abc":
        await wire.call("SET", key, "1")
        await wire.call("GET", key)
    await wire.call("MGET", "a", "b")
    await wire.call("mget", "a", "b")
    await wire.call("NOSUCH")
    fields = await info(served, "commandstats")
    assert [calls(fields, name) for name in ("set", "get", "mget", "unknown")] == [3, 3, 2, 1]
    stats = await info(served, "stats")
    assert int(stats["total_commands_processed"]) == 3 + 3 + 2 + 1 + 1, "includes the first INFO"


async def test_commandstats_are_not_a_default_section(served: Served) -> None:
    await served.call("GET", "a")
    assert b"cmdstat_get" not in await served.call("INFO")
    assert b"cmdstat_get" not in await served.call("INFO", "default")
    for section in ("all", "everything", "Commandstats"):
        assert b"cmdstat_get:calls=1" in await served.call("INFO", section)


async def test_errorstats_count_errors_by_prefix(served: Served) -> None:
    await served.call("SET", "text", "text")
    for args in (("INCR", "text"), ("NOSUCH",), ("AUTH", "x", "y", "z"), ("EXEC",)):
        assert (await served.call(*args))[:1] == b"-"
    wire = await served.connect()
    await wire.call("MULTI")
    await wire.call("NOSUCH")
    assert (await wire.call("EXEC")).startswith(b"-EXECABORT")
    fields = await info(served, "errorstats")
    assert fields == {"errorstat_ERR": "count=5", "errorstat_EXECABORT": "count=1"}
    assert (await info(served, "stats"))["total_error_replies"] == "6"


async def test_errorstats_ignore_value_resembling_error(served: Served) -> None:
    await served.call("SET", "k", "-ERR")
    assert await served.call("GET", "k") == b"$4\r\n-ERR\r\n"
    assert await info(served, "errorstats") == {}


async def test_resetstat_clears_counters(served: Served) -> None:
    await served.call("GET", "a")
    await served.call("NOSUCH")
    assert await served.call("CONFIG", "RESETSTAT") == b"+OK\r\n"
    fields = await info(served, "all")
    assert "cmdstat_get" not in fields and "errorstat_ERR" not in fields


async def test_connections_are_counted(served: Served) -> None:
    counters = served.server.counters
    for _ in range(3):
        await served.call("PING")
    assert (counters.accepted, len(counters.connections)) == (3, 3)
