"""``MONITOR`` and ``CLIENT PAUSE``."""

import asyncio
import itertools
import re
from collections.abc import Callable
from typing import Any

import pytest

from raftcache.compat.redis.server.commands.admin.monitor import MAX_MONITORS
from tests.support.cluster.stage import Stage
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import GROUPS, Client
from tests.support.resp.wire import Wire


async def start_monitor(served: Served) -> Wire:
    wire = await served.connect()
    assert await wire.call("MONITOR") == b"+OK\r\n"
    return wire


async def next_monitored(wire: Wire) -> bytes:
    """Return the next monitored command, without its timestamp and client address."""
    line = await wire.reply()
    match = re.fullmatch(rb"\+\d+\.\d{6} \[0 127\.0\.0\.1:\d+\] (.*)\r\n", line)
    assert match is not None, line
    return match[1]


async def test_monitor_receives_fast_path_commands(served: Served) -> None:
    """This includes the commands of clients that connected before ``MONITOR``."""
    client = await served.connect()
    await client.call("SET", "k", "v")
    monitor = await start_monitor(served)
    await client.call("SET", "k", b'a\n"\xe9')
    await client.call("CONFIG", "GET", "maxmemory")
    await client.call("AUTH", "secret")
    await client.call("GET", "k")
    assert await next_monitored(monitor) == rb'"SET" "k" "a\n\"\xe9"'
    assert await next_monitored(monitor) == b'"AUTH" "(redacted)"'
    assert await next_monitored(monitor) == b'"GET" "k"'


async def test_monitoring_stops_after_last_monitor_leaves(served: Served) -> None:
    backend = served.server.backend
    client = await served.connect()
    monitors = [await start_monitor(served) for _ in range(2)]
    assert await monitors[0].call("RESET") == b"+RESET\r\n"
    assert backend.monitors is not None
    monitors[1].close()
    async with asyncio.timeout(30):
        while backend.monitors is not None:
            await client.call("PING")
    assert await monitors[0].call("ECHO", "x") == b"$1\r\nx\r\n"


class SlowMonitor:
    """A monitor that has stopped reading, and a client that keeps sending."""

    def __init__(self, monitor: Wire, client: Wire) -> None:
        self.monitor = monitor
        self._client = client
        self._numbers = itertools.count()

    @classmethod
    async def begin(cls, served: Served) -> SlowMonitor:
        monitor = Wire(*await asyncio.open_connection("127.0.0.1", served.port, limit=1000))
        assert await monitor.call("MONITOR") == b"+OK\r\n"
        port = monitor.writer.get_extra_info("sockname")[1]
        (session,) = [s for s in served.server.backend.sessions() if s.address.endswith(f":{port}")]
        assert session.connection is not None
        slow = cls(monitor, await served.connect())
        while session.connection.keeps_up:
            await slow.send()
        return slow

    async def send(self) -> None:
        """Send a long command that contains the next sequence number."""
        values = ["v" * 1000] * 27
        await self._client.call("EVAL", "return 1", 0, f"number {next(self._numbers)}", *values)


async def test_slow_monitor_receives_count_of_dropped_commands(served: Served) -> None:
    slow = await SlowMonitor.begin(served)
    await slow.send()
    lines = [await slow.monitor.reply()]
    reading = asyncio.create_task(_until_gap(slow.monitor, lines))
    while not reading.done():
        await slow.send()
    after = re.search(rb"number (\d+)", await slow.monitor.reply())
    assert after is not None and int(after[1]) == len(lines) + await reading
    slow.monitor.close()


async def test_slow_monitor_is_removed_on_disconnect(served: Served) -> None:
    slow = await SlowMonitor.begin(served)
    slow.monitor.writer.transport.abort()
    async with asyncio.timeout(30):
        while served.server.backend.monitors is not None:
            await slow.send()


def test_disconnected_monitors_do_not_count_toward_limit() -> None:
    first = Client(Stage(durable=False), "n1")
    for _ in range(MAX_MONITORS + 1):
        monitor = first.another()
        assert monitor.pipeline(("MONITOR",)) == [b"+OK\r\n"]
        monitor.close()


async def _until_gap(monitor: Wire, lines: list[bytes]) -> int:
    """Read into ``lines`` up to the next gap notice, and return the number of dropped commands."""
    while not (found := re.search(rb'raftcache\] "(\d+) comm', line := await monitor.reply())):
        lines.append(line)
    return int(found[1])


async def test_client_pause_delays_commands(served: Served) -> None:
    writer, reader, admin = [await served.connect() for _ in range(3)]
    await writer.call("SET", "k", "old")
    assert await admin.call("CLIENT", "PAUSE", 3_600_000, "WRITE") == b"+OK\r\n"
    writing = asyncio.create_task(writer.call("SET", "k", "new"))
    for _ in range(20):
        assert await reader.call("GET", "k") == b"$3\r\nold\r\n"
    assert not writing.done()
    assert await admin.call("CLIENT", "PAUSE", 1) == b"+OK\r\n"
    reading = asyncio.create_task(reader.call("GET", "none"))
    assert await admin.call("CLIENT", "ID")
    assert not reading.done()
    assert await admin.call("CLIENT", "UNPAUSE") == b"+OK\r\n"
    assert await writing == b"+OK\r\n"
    assert await reading == b"$-1\r\n"


@pytest.mark.parametrize("command", ["PUBLISH", "SPUBLISH"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_write_pause_delays_publishing(command: str, in_transaction: bool) -> None:
    stage = Stage(size=1, durable=False)
    client = Client(stage, "n1")
    admin = client.another()
    publish = (command, "news", "a")
    if in_transaction:
        client.pipeline(("MULTI",), publish)
    admin.pipeline(("CLIENT", "PAUSE", "3600000", "WRITE"))
    client.send(("EXEC",) if in_transaction else publish)
    stage.wait(1.0)
    assert not client.unread
    admin.pipeline(("CLIENT", "UNPAUSE"))
    assert client.replies(1) == [b"*1\r\n:0\r\n" if in_transaction else b":0\r\n"]


async def test_client_pause_expires(served: Served) -> None:
    assert await served.call("CLIENT", "PAUSE", 50) == b"+OK\r\n"
    assert await served.call("SET", "k", "v") == b"+OK\r\n"


async def test_client_pause_expires_despite_early_timers(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test for simulator seed 3000081."""

    def early(delay: float, callback: Callable[..., None], *args: Any) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(delay / 2, callback, *args)

    monkeypatch.setattr(served.server.backend, "call_later", early)
    assert await served.call("CLIENT", "PAUSE", 50) == b"+OK\r\n"
    assert await served.call("SET", "k", "v") == b"+OK\r\n"


async def test_shutdown_completes_paused_commands(served: Served) -> None:
    client = await served.connect()
    await client.call("SET", "k", "v")
    await served.call("CLIENT", "PAUSE", 3_600_000)
    getting = asyncio.create_task(client.call("GET", "k"))
    assert await served.call("CLIENT", "ID")
    await served.server.drain(20)
    assert await getting == b"$1\r\nv\r\n"


def test_monitor_output_follows_earlier_replies() -> None:
    """Regression test for simulator seed 840050."""
    stage = Stage(groups=GROUPS)
    key = stage.key_of(1)
    monitor = Client(stage, stage.followers(1)[0])
    other = monitor.another()
    assert monitor.pipeline(("SET", key, "v")) == [b"+OK\r\n"]
    monitor.send(("GET", key), ("MONITOR",))
    other.send(("GET", "x"))
    *replies, monitored = monitor.replies(3)
    assert replies == [b"$1\r\nv\r\n", b"+OK\r\n"]
    assert monitored.endswith(b'"GET" "x"\r\n')
