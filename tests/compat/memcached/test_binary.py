"""Tests that binary protocol requests get the same replies as from memcached."""

import asyncio
import struct

import pytest

from raftcache.compat.memcached.parser import FRAME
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
    BinaryReply,
    exchange,
    read,
    request,
)
from tests.support.memcached.server import (
    LIMITS,
    MemcachedFixture,
    Wire,
)

GET = 0
SET = 1
ADD = 2
REPLACE = 3
DELETE = 4
INCR = 5
DECR = 6
FLUSH = 8
SETQ = 0x11
ADDQ = 0x12
DELETEQ = 0x14
INCRQ = 0x15
TOUCH = 0x1C
GAT = 0x1D
GATQ = 0x1E
GATK = 0x23
FLAGS = struct.pack("!II", 5, 60)
MINUTE = struct.pack("!I", 60)
FIVE = struct.pack("!I", 5)


def counter_extras(delta: int, initial: int = 0, exptime: int = 0) -> bytes:
    return struct.pack("!QQI", delta, initial, exptime)


def counter_reply(value: int) -> BinaryReply:
    return 0, b"", b"", struct.pack("!Q", value)


MISSING: BinaryReply = 1, b"", b"", b"Not found"
EXISTS: BinaryReply = 2, b"", b"", b"Data exists for key."
NOT_STORED: BinaryReply = 5, b"", b"", b"Not stored."
SCRIPT: tuple[tuple[bytes, list[BinaryReply]], ...] = (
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
        request(INCR, b"a", counter_extras(1)),
        [(6, b"", b"", b"Non-numeric server-side value for incr or decr")],
    ),
    (request(INCR, b"n", counter_extras(5, exptime=0xFFFFFFFF)), [MISSING]),
    (request(INCR, b"n", counter_extras(5, 10)), [counter_reply(10)]),
    (request(INCR, b"n", counter_extras(5, 10)), [counter_reply(15)]),
    (request(INCRQ, b"n", counter_extras(5, 10)), []),
    (request(DECR, b"n", counter_extras(1)), [counter_reply(19)]),
    (request(DECR, b"n", counter_extras(100)), [counter_reply(0)]),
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
    for index, (sent, expected) in enumerate(SCRIPT):
        assert await exchange(wire, sent) == expected, (index, sent)


async def test_binary_replies_match_script(served: MemcachedFixture) -> None:
    await check(await served.connect())


@pytest.mark.integration
async def test_binary_script_matches_real_memcached(real_memcached: Wire) -> None:
    await check(real_memcached)


async def test_binary_pipeline_replies_in_order_when_split(served: MemcachedFixture) -> None:
    wire = await served.connect()
    stream = b"".join(sent for sent, _ in SCRIPT) + request(NOOP)
    for offset in range(0, len(stream), 17):
        wire.writer.write(stream[offset : offset + 17])
        await asyncio.sleep(0)
    expected = [reply for _, replies in SCRIPT for reply in replies]
    assert [(await read(wire))[1] for _ in expected] == expected


async def test_binary_cas_replaces_only_matching_version(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(request(SET, b"a", FLAGS, b"1") + request(GET, b"a"))
    _, _, stored = await read(wire)
    _, _, cas = await read(wire)
    assert stored == cas > 0
    assert await exchange(wire, request(SET, b"a", FLAGS, b"2", cas)) == [OK]
    assert await exchange(wire, request(SET, b"a", FLAGS, b"3", cas)) == [EXISTS]


async def test_binary_oversized_value_is_rejected_without_closing(
    served: MemcachedFixture,
) -> None:
    wire = await served.connect()
    large = request(SET, b"a", FLAGS, b"x" * (LIMITS.max_value_bytes + 1))
    assert await exchange(wire, request(SET, b"a", FLAGS, b"1"), large, request(GET, b"a")) == [
        OK,
        (3, b"", b"", b"Too large."),
        MISSING,
    ]


async def test_binary_invalid_key_or_extras_are_rejected(served: MemcachedFixture) -> None:
    rejected = [(4, b"", b"", b"Invalid arguments")]
    wire = await served.connect()
    for invalid in (request(GET), request(GET, b"k" * 251), request(SET, b"a", b"\0", b"1")):
        assert await exchange(wire, invalid) == rejected


async def test_binary_stats_end_with_empty_reply(served: MemcachedFixture) -> None:
    reply = await exchange(await served.connect(), request(STAT))
    assert (0, b"", b"version", b"1.6.18") in reply
    assert reply[-1] == OK


@pytest.mark.parametrize("served", ["secret"], indirect=True)
async def test_binary_sasl_authentication(served: MemcachedFixture) -> None:
    wire = await served.connect()
    rejected = 0x20, b"", b"", b"Auth failure."
    wire.writer.write(request(GET, b"a") + request(0x20))
    wire.writer.write(request(0x21, b"PLAIN", b"", b"\0default\0wrong"))
    wire.writer.write(request(0x21, b"PLAIN", b"", b"\0default\0secret") + request(GET, b"a"))
    reply = [(await read(wire))[1] for _ in range(5)]
    assert reply == [
        rejected,
        (0, b"", b"", b"PLAIN"),
        rejected,
        (0, b"", b"", b"Authenticated"),
        MISSING,
    ]


QUIT = 0x07
QUITQ = 0x17
QUIT_REPLIES = {
    request(QUIT): FRAME.pack(0x81, QUIT, 0, 0, 0, 0, 0, 7, 0),
    request(QUITQ): b"",
    request(QUIT, b"k"): FRAME.pack(0x81, QUIT, 0, 0, 0, 4, 17, 7, 0) + b"Invalid arguments",
}


async def send_quit(wire: Wire, quit_: bytes) -> bytes:
    """Send ``quit_`` between two other requests and return everything received until the close."""
    wire.writer.write(request(GETQ, b"nothing") + quit_ + request(VERSION))
    return await wire.read_until_closed()


@pytest.mark.parametrize("quit_", QUIT_REPLIES)
async def test_binary_quit_replies_unless_quiet(served: MemcachedFixture, quit_: bytes) -> None:
    assert await send_quit(await served.connect(), quit_) == QUIT_REPLIES[quit_]


@pytest.mark.integration
@pytest.mark.parametrize("quit_", QUIT_REPLIES)
async def test_binary_quit_matches_real_memcached(real_memcached: Wire, quit_: bytes) -> None:
    assert await send_quit(real_memcached, quit_) == QUIT_REPLIES[quit_]


async def test_binary_negative_counter_is_twos_complement(served: MemcachedFixture) -> None:
    requests = request(SET, b"n", FLAGS, b"-3"), request(INCR, b"n", counter_extras(1))
    assert await exchange(await served.connect(), *requests) == [OK, counter_reply(2**64 - 2)]
