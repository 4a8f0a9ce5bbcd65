"""``MONITOR`` and ``CLIENT PAUSE``."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Callable
from typing import Any

import pytest

from raftcache.server.resp.commands.admin.monitor import MOST_MONITORS
from tests.support.cluster.stage import Stage
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import GROUPS, Client
from tests.support.resp.wire import Wire


async def monitoring(served: Served) -> Wire:
    wire = await served.connect()
    assert await wire.ask("MONITOR") == b"+OK\r\n"
    return wire


async def next_told(wire: Wire) -> bytes:
    """The next command, without when it came and from where."""
    line = await wire.reply()
    match = re.fullmatch(rb"\+\d+\.\d{6} \[0 127\.0\.0\.1:\d+\] (.*)\r\n", line)
    assert match is not None, line
    return match[1]


async def test_a_monitor_is_told_of_plain_commands_too(served: Served) -> None:
    """Of clients that were there before, as well."""
    client = await served.connect()
    await client.ask("SET", "k", "v")
    monitor = await monitoring(served)
    await client.ask("SET", "k", b'a\n"\xe9')
    await client.ask("CONFIG", "GET", "maxmemory")
    await client.ask("AUTH", "secret")
    await client.ask("GET", "k")
    assert await next_told(monitor) == rb'"SET" "k" "a\n\"\xe9"'
    assert await next_told(monitor) == b'"AUTH" "(redacted)"'
    assert await next_told(monitor) == b'"GET" "k"'


async def test_nothing_is_noted_when_the_last_monitor_has_gone(served: Served) -> None:
    backend, client = served.server.backend, await served.connect()
    monitors = [await monitoring(served) for _ in range(2)]
    assert await monitors[0].ask("RESET") == b"+RESET\r\n"
    assert backend.monitors is not None
    monitors[1].close()
    async with asyncio.timeout(30):
        while backend.monitors is not None:
            await client.ask("PING")
    assert await monitors[0].ask("ECHO", "x") == b"$1\r\nx\r\n"


class Slow:
    """A monitor that has stopped reading, and a client that keeps sending."""

    def __init__(self, monitor: Wire, client: Wire) -> None:
        self.monitor = monitor
        self._client = client
        self._numbers = itertools.count()

    @classmethod
    async def begin(cls, served: Served) -> Slow:
        monitor = Wire(*await asyncio.open_connection("127.0.0.1", served.port, limit=1000))
        assert await monitor.ask("MONITOR") == b"+OK\r\n"
        port = monitor.writer.get_extra_info("sockname")[1]
        (session,) = [s for s in served.server.backend.sessions() if s.address.endswith(f":{port}")]
        assert session.connection is not None
        slow = cls(monitor, await served.connect())
        while session.connection.keeps_up:
            await slow.send()
        return slow

    async def send(self) -> None:
        """A long command with the next number."""
        values = ["v" * 1000] * 27
        await self._client.ask("EVAL", "return 1", 0, f"number {next(self._numbers)}", *values)


async def test_a_monitor_that_reads_too_slowly_is_told_how_many_it_misses(served: Served) -> None:
    slow = await Slow.begin(served)
    await slow.send()
    lines = [await slow.monitor.reply()]
    reading = asyncio.create_task(_until_gap(slow.monitor, lines))
    while not reading.done():
        await slow.send()
    after = re.search(rb"number (\d+)", await slow.monitor.reply())
    assert after is not None and int(after[1]) == len(lines) + await reading
    slow.monitor.close()


async def test_a_monitor_that_ends_without_having_read_is_forgotten(served: Served) -> None:
    slow = await Slow.begin(served)
    slow.monitor.writer.transport.abort()
    async with asyncio.timeout(30):
        while served.server.backend.monitors is not None:
            await slow.send()


def test_monitors_that_have_gone_leave_their_places_to_others() -> None:
    first = Client(Stage(durable=False), "n1")
    for _ in range(MOST_MONITORS + 1):
        monitor = first.another()
        assert monitor.ask(("MONITOR",)) == [b"+OK\r\n"]
        monitor.close()


async def _until_gap(monitor: Wire, lines: list[bytes]) -> int:
    """How many commands are missing after these."""
    while not (found := re.search(rb'raftcache\] "(\d+) comm', line := await monitor.reply())):
        lines.append(line)
    return int(found[1])


async def test_commands_wait_while_there_is_a_pause(served: Served) -> None:
    writer, reader, admin = [await served.connect() for _ in range(3)]
    await writer.ask("SET", "k", "old")
    assert await admin.ask("CLIENT", "PAUSE", 3_600_000, "WRITE") == b"+OK\r\n"
    writing = asyncio.create_task(writer.ask("SET", "k", "new"))
    for _ in range(20):
        assert await reader.ask("GET", "k") == b"$3\r\nold\r\n"
    assert not writing.done()
    assert await admin.ask("CLIENT", "PAUSE", 1) == b"+OK\r\n"
    reading = asyncio.create_task(reader.ask("GET", "none"))
    assert await admin.ask("CLIENT", "ID")
    assert not reading.done()
    assert await admin.ask("CLIENT", "UNPAUSE") == b"+OK\r\n"
    assert await writing == b"+OK\r\n"
    assert await reading == b"$-1\r\n"


async def test_a_pause_ends_by_itself(served: Served) -> None:
    assert await served.ask("CLIENT", "PAUSE", 50) == b"+OK\r\n"
    assert await served.ask("SET", "k", "v") == b"+OK\r\n"


async def test_a_pause_ends_although_timers_are_early(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """(Found by the simulator, seed 3000081.)"""

    def early(delay: float, callback: Callable[..., None], *args: Any) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(delay / 2, callback, *args)

    monkeypatch.setattr(served.server.backend, "call_later", early)
    assert await served.ask("CLIENT", "PAUSE", 50) == b"+OK\r\n"
    assert await served.ask("SET", "k", "v") == b"+OK\r\n"


async def test_a_node_that_stops_answers_what_a_pause_held_back(served: Served) -> None:
    client = await served.connect()
    await client.ask("SET", "k", "v")
    await served.ask("CLIENT", "PAUSE", 3_600_000)
    getting = asyncio.create_task(client.ask("GET", "k"))
    assert await served.ask("CLIENT", "ID")
    await served.server.drain(20)
    assert await getting == b"$1\r\nv\r\n"


def test_what_a_monitor_is_told_comes_after_the_replies_to_its_earlier_commands() -> None:
    """(Found by the simulator, seed 840050.)"""
    stage = Stage(groups=GROUPS)
    key = stage.key_of(1)
    monitor = Client(stage, stage.followers(1)[0])
    other = monitor.another()
    assert monitor.ask(("SET", key, "v")) == [b"+OK\r\n"]
    monitor.send(("GET", key), ("MONITOR",))
    other.send(("GET", "x"))
    *replies, told = monitor.replies(3)
    assert replies == [b"$1\r\nv\r\n", b"+OK\r\n"]
    assert told.endswith(b'"GET" "x"\r\n')
