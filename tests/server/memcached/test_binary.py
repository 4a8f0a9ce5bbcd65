"""The binary protocol: every request gets the reply that memcached gives."""

from __future__ import annotations

import asyncio
import struct

import pytest

from raftcache.server.memcached.parser import FRAME
from tests.support.memcached.binary import (
    APPEND,
    GETK,
    GETKQ,
    GETQ,
    NOOP,
    OK,
    PREPEND,
    STAT,
    VERSION,
    Said,
    ask,
    read,
    request,
)
from tests.support.memcached.server import (
    LIMITS,
    Served,
    Wire,
    memcached,  # noqa: F401  # a fixture
)

GET, SET, ADD, REPLACE, DELETE, INCR, DECR, FLUSH = 0, 1, 2, 3, 4, 5, 6, 8
SETQ, ADDQ, DELETEQ, INCRQ, TOUCH, GAT, GATQ, GATK = 0x11, 0x12, 0x14, 0x15, 0x1C, 0x1D, 0x1E, 0x23
FLAGS = struct.pack("!II", 5, 60)
MINUTE = struct.pack("!I", 60)
FIVE = struct.pack("!I", 5)


def number(delta: int, first: int = 0, exptime: int = 0) -> bytes:
    return struct.pack("!QQI", delta, first, exptime)


def answer(value: int) -> Said:
    return 0, b"", b"", struct.pack("!Q", value)


MISSING: Said = 1, b"", b"", b"Not found"
EXISTS: Said = 2, b"", b"", b"Data exists for key."
NOT_STORED: Said = 5, b"", b"", b"Not stored."
SCRIPT: tuple[tuple[bytes, list[Said]], ...] = (
    (request(SET, b"a", FLAGS, b"hello"), [OK]),
    (request(GET, b"a"), [(0, FIVE, b"", b"hello")]),
    (request(GETK, b"a"), [(0, FIVE, b"a", b"hello")]),
    (request(GETKQ, b"a"), [(0, FIVE, b"a", b"hello")]),
    (request(GET, b"nothing"), [MISSING]),
    (request(GETK, b"nothing"), [(1, b"", b"nothing", b"")]),
    (request(GETQ, b"nothing"), []),
    (request(GETKQ, b"nothing"), []),
    (request(GAT, b"a", MINUTE), [(0, FIVE, b"", b"hello")]),
    (request(GATK, b"a", MINUTE), [(0, FIVE, b"a", b"hello")]),
    (request(GATQ, b"nothing", MINUTE), []),
    (request(TOUCH, b"a", MINUTE), [(0, FIVE, b"", b"")]),
    (request(TOUCH, b"nothing", MINUTE), [MISSING]),
    (request(SETQ, b"a", FLAGS, b"x"), []),
    (request(ADD, b"a", FLAGS, b"y"), [EXISTS]),
    (request(ADDQ, b"a", FLAGS, b"y"), [EXISTS]),
    (request(REPLACE, b"nothing", FLAGS, b"y"), [MISSING]),
    (request(REPLACE, b"a", FLAGS, b"y"), [OK]),
    (request(APPEND, b"a", b"", b"z"), [OK]),
    (request(PREPEND, b"a", b"", b"x"), [OK]),
    (request(APPEND, b"nothing", b"", b"z"), [NOT_STORED]),
    (request(GET, b"a"), [(0, FIVE, b"", b"xyz")]),
    (request(SET, b"a", FLAGS, b"no", cas=99999), [EXISTS]),
    (request(SET, b"nothing", FLAGS, b"no", cas=99999), [MISSING]),
    (request(DELETE, b"a", cas=99999), [EXISTS]),
    (
        request(INCR, b"a", number(1)),
        [(6, b"", b"", b"Non-numeric server-side value for incr or decr")],
    ),
    (request(INCR, b"n", number(5, exptime=0xFFFFFFFF)), [MISSING]),
    (request(INCR, b"n", number(5, 10)), [answer(10)]),
    (request(INCR, b"n", number(5, 10)), [answer(15)]),
    (request(INCRQ, b"n", number(5, 10)), []),
    (request(DECR, b"n", number(1)), [answer(19)]),
    (request(DECR, b"n", number(100)), [answer(0)]),
    (request(VERSION), [(0, b"", b"", b"1.6.18")]),
    (request(0x7F), [(0x81, b"", b"", b"Unknown command")]),
    (request(DELETE, b"a"), [OK]),
    (request(DELETE, b"a"), [MISSING]),
    (request(DELETEQ, b"n"), []),
    (request(SET, b"a", FLAGS, b""), [OK]),
    (request(FLUSH), [OK]),
    (request(GET, b"a"), [MISSING]),
)


async def check(wire: Wire) -> None:
    for number_, (asked, expected) in enumerate(SCRIPT):
        assert await ask(wire, asked) == expected, (number_, asked)


async def test_every_request_gets_memcacheds_reply(served: Served) -> None:
    await check(await served.connect())


@pytest.mark.integration
async def test_memcached_gives_the_same_replies(memcached: int) -> None:  # noqa: F811
    await check(await Wire.open(memcached))


async def test_a_pipeline_is_answered_in_order_whatever_cuts_it(served: Served) -> None:
    wire = await served.connect()
    stream = b"".join(asked for asked, _ in SCRIPT) + request(NOOP)
    for at in range(0, len(stream), 17):
        wire.writer.write(stream[at : at + 17])
        await asyncio.sleep(0)
    expected = [said for _, replies in SCRIPT for said in replies]
    assert [(await read(wire))[1] for _ in expected] == expected


async def test_only_the_version_that_was_read_is_replaced(served: Served) -> None:
    wire = await served.connect()
    wire.writer.write(request(SET, b"a", FLAGS, b"1") + request(GET, b"a"))
    _, _, stored = await read(wire)
    _, _, cas = await read(wire)
    assert stored == cas > 0
    assert await ask(wire, request(SET, b"a", FLAGS, b"2", cas)) == [OK]
    assert await ask(wire, request(SET, b"a", FLAGS, b"3", cas)) == [EXISTS]


async def test_a_value_that_is_too_large_is_refused_and_the_connection_goes_on(
    served: Served,
) -> None:
    wire = await served.connect()
    large = request(SET, b"a", FLAGS, b"x" * (LIMITS.max_value_bytes + 1))
    assert await ask(wire, request(SET, b"a", FLAGS, b"1"), large, request(GET, b"a")) == [
        OK,
        (3, b"", b"", b"Too large."),
        MISSING,
    ]


async def test_a_request_without_a_key_or_with_wrong_extras_is_refused(served: Served) -> None:
    refused = [(4, b"", b"", b"Invalid arguments")]
    wire = await served.connect()
    for wrong in (request(GET), request(GET, b"k" * 251), request(SET, b"a", b"\0", b"1")):
        assert await ask(wire, wrong) == refused


async def test_figures_end_with_an_empty_reply(served: Served) -> None:
    said = await ask(await served.connect(), request(STAT))
    assert (0, b"", b"version", b"1.6.18") in said
    assert said[-1] == OK


@pytest.mark.parametrize("served", ["secret"], indirect=True)
async def test_the_password_comes_by_sasl(served: Served) -> None:
    wire = await served.connect()
    refused = 0x20, b"", b"", b"Auth failure."
    wire.writer.write(request(GET, b"a") + request(0x20))
    wire.writer.write(request(0x21, b"PLAIN", b"", b"\0default\0wrong"))
    wire.writer.write(request(0x21, b"PLAIN", b"", b"\0default\0secret") + request(GET, b"a"))
    said = [(await read(wire))[1] for _ in range(5)]
    assert said == [
        refused,
        (0, b"", b"", b"PLAIN"),
        refused,
        (0, b"", b"", b"Authenticated"),
        MISSING,
    ]


QUIT, QUITQ = 0x07, 0x17
GOODBYES = {
    request(QUIT): FRAME.pack(0x81, QUIT, 0, 0, 0, 0, 0, 7, 0),
    request(QUITQ): b"",
    request(QUIT, b"k"): FRAME.pack(0x81, QUIT, 0, 0, 0, 4, 17, 7, 0) + b"Invalid arguments",
}


async def goodbye(wire: Wire, quit_: bytes) -> bytes:
    """What comes after a ``Quit`` with a request before it and one behind it."""
    wire.writer.write(request(GETQ, b"nothing") + quit_ + request(VERSION))
    return await wire.ended()


@pytest.mark.parametrize("quit_", GOODBYES)
async def test_who_quits_gets_an_answer_unless_that_is_quiet(served: Served, quit_: bytes) -> None:
    assert await goodbye(await served.connect(), quit_) == GOODBYES[quit_]


@pytest.mark.integration
@pytest.mark.parametrize("quit_", GOODBYES)
async def test_so_it_is_with_memcached(memcached: int, quit_: bytes) -> None:  # noqa: F811
    assert await goodbye(await Wire.open(memcached), quit_) == GOODBYES[quit_]


async def test_a_negative_number_is_told_in_twos_complement(served: Served) -> None:
    requests = request(SET, b"n", FLAGS, b"-3"), request(INCR, b"n", number(1))
    assert await ask(await served.connect(), *requests) == [OK, answer(2**64 - 2)]
