"""``SLOWLOG`` and ``LATENCY``."""

import pytest

from raftcache.compat.redis.server.commands.admin import slowlog
from raftcache.compat.redis.server.commands.admin.slowlog import DEFAULT_MAX_ENTRIES, SlowLog
from tests.support.resp.server import Served
from tests.support.resp.wire import command


@pytest.fixture
def everything_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SlowLog, "slower_than_s", 0.0)


@pytest.mark.usefixtures("everything_is_slow")
async def test_slowlog_records_command_and_client(served: Served) -> None:
    wire = await served.connect()
    await wire.call("CLIENT", "SETNAME", "app")
    assert await wire.call("SLOWLOG", "RESET") == b"+OK\r\n"
    await wire.call("SET", "key", "value")
    (slow,) = [e for e in served.server.backend.shared(SlowLog).entries if e.arguments[0] == b"SET"]
    assert slow.arguments == [b"SET", b"key", b"value"]
    assert slow.name == b"app" and slow.address.startswith("127.0.0.1:")
    reply = await wire.call("SLOWLOG", "GET", "1")
    encoded_args = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nvalue\r\n"
    assert (
        reply.startswith(b"*1\r\n*6\r\n") and encoded_args in reply and reply.endswith(b"app\r\n")
    )


@pytest.mark.usefixtures("everything_is_slow")
async def test_slowlog_records_pipeline_as_one_entry(served: Served) -> None:
    wire = await served.connect()
    await wire.call("SLOWLOG", "RESET")
    wire.writer.write(b"".join(command("GET", key) for key in "abc"))
    for _ in range(3):
        await wire.reply()
    entries = served.server.backend.shared(SlowLog).entries
    logged = [e.arguments for e in entries if e.arguments[0] == b"GET"]
    total = sum(1 + int(e[2].split()[1][1:]) if len(e) > 2 else 1 for e in logged)
    assert total == 3, "the entries, one per batch, must cover all commands"
    assert [b"GET", b"a"] in [e[:2] for e in logged]


@pytest.mark.usefixtures("everything_is_slow")
@pytest.mark.parametrize(
    "line",
    [
        "AUTH sesame",
        "auth default sesame",
        "AUTH default sesame again",
        "HELLO 3 AUTH default sesame",
        "HELLO 3 SETNAME x AUTH default sesame",
        "ACL SETUSER app on >sesame ~* +@all",
        "acl setuser app <sesame",
        "ACL SETUSR app >sesame",
        "ACL DRYRUN default AUTH sesame",
        "CONFIG SET requirepass sesame",
        "CONFIG SET maxmemory-policy noeviction masterauth sesame",
        "COMMAND GETKEYS AUTH sesame",
        "SENTINEL SET mymaster auth-pass sesame",
        "MODULE LOADEX x.so CONFIG password sesame",
        "MIGRATE host 6379 k 0 1000 AUTH sesame",
        "ATUH sesame",
        "sesame",
        "Authorization: Basic sesame",
    ],
)
async def test_passwords_are_redacted(served: Served, line: str) -> None:
    """Arguments that might be passwords are redacted too."""
    monitor, wire = [await served.connect() for _ in range(2)]
    assert await monitor.call("MONITOR") == b"+OK\r\n"
    wire.writer.write(line.encode() + b"\r\n")
    await wire.reply()
    await wire.call("ECHO", "the end")
    output = b""
    while b"the end" not in output:
        output += await monitor.reply()
    for query in ("SLOWLOG", "GET", "-1"), ("CLIENT", "LIST"), ("INFO", "everything"):
        output += await served.call(*query)
    assert b"the end" in output and b"sesame" not in output


async def test_slowlog_ignores_fast_command(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SlowLog, "slower_than_s", 60.0)
    await served.call("SET", "key", "value")
    assert await served.call("SLOWLOG", "LEN") == b":0\r\n"
    assert await served.call("SLOWLOG", "GET") == b"*0\r\n"


async def test_slowlog_is_bounded(served: Served) -> None:
    log = SlowLog(served.server.backend)
    wire = await served.connect()
    await wire.call("PING")
    (session,) = served.server.backend.sessions()
    for _ in range(DEFAULT_MAX_ENTRIES + 10):
        log.add([b"MSET", *[b"x" * 1000] * 100], 4, 0.5, session)
    assert len(log.entries) == DEFAULT_MAX_ENTRIES
    first = log.entries[0]
    assert (first.entry_id, first.microseconds) == (DEFAULT_MAX_ENTRIES + 9, 500_000)
    assert len(first.arguments) == slowlog.MAX_ARGUMENTS + 1
    assert first.arguments[1] == b"x" * 128 + b"... (872 more bytes)"
    assert first.arguments[-2:] == [b"... (70 more arguments)", b"... (4 more commands)"]


@pytest.mark.parametrize("count", ["-2", "x", ""])
async def test_slowlog_get_rejects_invalid_count(served: Served, count: str) -> None:
    expected = b"-ERR count should be greater than or equal to -1\r\n"
    assert await served.call("SLOWLOG", "GET", count) == expected


async def test_latency_histogram_reports_each_command(served: Served) -> None:
    served.server.counters.observe("get", 0.0002, 3)
    served.server.counters.observe("get", 0.004)
    served.server.counters.observe("get", 60.0)
    reply = await served.call("LATENCY", "HISTOGRAM", "get", "nosuch")
    assert reply == (
        b"*2\r\n$3\r\nget\r\n*4\r\n$5\r\ncalls\r\n:5\r\n$14\r\nhistogram_usec\r\n"
        b"*6\r\n$3\r\n250\r\n:3\r\n$4\r\n5000\r\n:4\r\n$8\r\n10000000\r\n:5\r\n"
    )
    assert await served.call("LATENCY", "LATEST") == b"*0\r\n"
