"""One connection: its end, its limits, and clients that do not behave."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence

import pytest

from raftcache.cache.ops import Clear, Result, Status
from raftcache.server.memcached.parser import MAX_LINE_BYTES
from tests.support.memcached.server import Served


async def test_what_follows_a_quit_is_not_run(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b"set a 0 0 1\r\n1\r\nquit\r\ndelete a\r\n")
    assert await wire.ended() == b"STORED\r\n"
    assert await served.ask("mg a\r\n") == b"HD\r\n"


async def test_a_client_that_sends_no_more_gets_its_replies(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b"set a 0 0 1\r\n1\r\n" * 3000 + b"decr a 1\r\nget a\r\nget")
    wire.writer.write_eof()
    assert await wire.ended() == b"STORED\r\n" * 3000 + b"0\r\nVALUE a 0 1\r\n0\r\nEND\r\n"


async def test_a_machine_that_is_slow_answers_all_the_same(served: Served) -> None:
    now, ticks = served.node.now, itertools.count()
    served.node.now = lambda: now() + next(ticks) / 10
    wire = await served.connect()
    assert await wire.ask("get a\r\n" * 20) == b"END\r\n" * 20


async def test_a_web_page_can_do_nothing(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b"POST / HTTP/1.1\r\nHost: a\r\n\r\nset a 0 0 1\r\n1\r\n")
    assert await wire.ended() == b""
    assert await served.ask("mg a\r\n") == b"EN\r\n"


async def test_a_value_after_a_refused_line_is_not_run(served: Served) -> None:
    key = "k" * 251
    reply = await served.ask(f"set {key} 0 0 9\r\nflush_all\r\nms a 9 !\r\nflush_all\r\n")
    assert reply == b"CLIENT_ERROR bad command line format\r\nCLIENT_ERROR invalid flag\r\n"


async def test_a_line_of_very_many_words_is_not_taken_apart(served: Served) -> None:
    """It would take the whole node's time: 34 ms for half a million."""
    wire = await served.connect()
    wire.writer.write(b"get" + b" a" * 10_000 + b"\r\nmn\r\nget" + b" a" * 500_000 + b"\r\n")
    assert await wire.ended() == b"END\r\nMN\r\nCLIENT_ERROR line too long\r\n"


async def test_a_line_without_end_is_told_so(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b"mn\r\n" + b"x" * (MAX_LINE_BYTES + 1))
    assert await wire.ended() == b"MN\r\nCLIENT_ERROR line too long\r\n"


async def test_a_client_that_reads_late_gets_everything_and_stops_nobody(served: Served) -> None:
    size, times = 100_000, 400
    wire = await served.connect()
    assert await wire.ask(f"set a 0 0 {size}\r\n{'x' * size}\r\n") == b"STORED\r\n"
    wire.writer.write(b"get a\r\n" * times)
    for _ in range(20):
        assert await served.ask("mg a\r\n") == b"HD\r\n"
    reply = await wire.ask("")
    assert len(reply) == times * (size + len("VALUE a 0 100000\r\n\r\nEND\r\n"))


async def test_replies_are_written_no_faster_than_the_client_reads(served: Served) -> None:
    """Else a pipeline of reads would hold more memory than there is, and end its client."""
    size, times = 100_000, 200
    wire = await served.connect()
    assert await wire.ask(f"set a 0 0 {size}\r\n{'x' * size}\r\n") == b"STORED\r\n"
    served.clients.memory.most = 2_000_000
    wire.writer.write(b"get a\r\n")
    await wire.reader.readuntil(b"END\r\n")
    wire.writer.write(b"get a\r\n" * times)
    for _ in range(5):
        assert await served.ask("mg a\r\n") == b"HD\r\n"
    reply = await wire.ask("")
    assert len(reply) == times * (size + len("VALUE a 0 100000\r\n\r\nEND\r\n"))


async def test_who_holds_too_much_memory_is_told_so(served: Served) -> None:
    served.clients.memory.most = MAX_LINE_BYTES // 2
    wire = await served.connect()
    wire.writer.write(b"get " + b"x" * (MAX_LINE_BYTES - 10))
    assert b"SERVER_ERROR Clients together hold max_memory_clients" in await wire.ended()


async def test_there_is_no_place_for_more_clients_than_allowed(served: Served) -> None:
    wires = [await served.connect() for _ in range(50)]
    assert await wires[-1].ask("") == b""
    assert await (await served.connect()).ended() == b"ERROR Too many open connections\r\n"


async def test_a_node_that_stops_answers_what_has_come(served: Served) -> None:
    wire = await served.connect()
    await wire.ask("")
    wire.writer.write(b"set a 0 0 1\r\n1\r\n")
    while await served.ask("get a\r\n") == b"END\r\n":
        await asyncio.sleep(0)
    await served.server.drain(60)
    assert await wire.ended() == b"STORED\r\n"


@pytest.mark.parametrize("served", ["sesame"], indirect=True)
async def test_a_password_is_the_value_of_the_first_set(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(
        b"get a\r\nset a 0 0 12\r\ndefault open\r\nset x 0 0 14\r\ndefault sesame\r\n"
    )
    assert await wire.ask("get a\r\n") == (
        b"CLIENT_ERROR unauthenticated\r\nCLIENT_ERROR authentication failure\r\nSTORED\r\nEND\r\n"
    )
    assert served.node.metrics.wrong_passwords["memcached"] == 1


@pytest.mark.parametrize("served", ["sesame"], indirect=True)
async def test_a_stranger_can_send_little(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(b"set a 0 0 5000\r\n" + b"x" * 5000 + b"\r\n" + b"x" * 5000)
    assert await wire.ended() == b"CLIENT_ERROR unauthenticated\r\nCLIENT_ERROR line too long\r\n"


async def test_a_flush_that_only_some_groups_have_done_says_so(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit(
        ops: Sequence[Clear], deadline: float, finish: Callable[..., None], *, group: int, **_: None
    ) -> None:
        finish([Result(Status.UNAVAILABLE if group == 1 else Status.OK)])

    monkeypatch.setattr(served.node, "submit", submit)
    reply = await served.ask("flush_all\r\n")
    assert reply.startswith(b"SERVER_ERROR the outcome is not known")
