"""Tests for memcached connection shutdown, limits and misbehaving clients."""

import asyncio
import itertools
from collections.abc import Callable, Sequence

import pytest

from raftcache.cache.keyspace.ring import Arc, owner_of
from raftcache.cache.ops import Clear, Result, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.memcached.parser import MAX_LINE_BYTES
from raftcache.server.acl import User
from raftcache.server.acl.rules import with_rules
from tests.support.memcached.server import MemcachedFixture


async def test_commands_after_quit_are_not_run(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(b"set a 0 0 1\r\n1\r\nquit\r\ndelete a\r\n")
    assert await wire.read_until_closed() == b"STORED\r\n"
    assert await served.exchange("mg a\r\n") == b"HD\r\n"


async def test_half_closed_client_gets_its_replies(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(b"set a 0 0 1\r\n1\r\n" * 3000 + b"decr a 1\r\nget a\r\nget")
    wire.writer.write_eof()
    assert (
        await wire.read_until_closed() == b"STORED\r\n" * 3000 + b"0\r\nVALUE a 0 1\r\n0\r\nEND\r\n"
    )


async def test_slow_node_still_replies(served: MemcachedFixture) -> None:
    now = served.node.now
    ticks = itertools.count()
    served.node.now = lambda: now() + next(ticks) / 10
    wire = await served.connect()
    assert await wire.exchange("get a\r\n" * 20) == b"END\r\n" * 20


async def test_http_request_from_web_page_has_no_effect(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(b"POST / HTTP/1.1\r\nHost: a\r\n\r\nset a 0 0 1\r\n1\r\n")
    assert await wire.read_until_closed() == b""
    assert await served.exchange("mg a\r\n") == b"EN\r\n"


async def test_value_after_rejected_line_is_not_run(served: MemcachedFixture) -> None:
    key = "k" * 251
    reply = await served.exchange(f"set {key} 0 0 9\r\nflush_all\r\nms a 9 !\r\nflush_all\r\n")
    assert reply == b"CLIENT_ERROR bad command line format\r\nCLIENT_ERROR invalid flag\r\n"


async def test_line_with_too_many_arguments_is_not_split(served: MemcachedFixture) -> None:
    """Splitting 500,000 arguments would block the event loop for 34 ms."""
    wire = await served.connect()
    wire.writer.write(b"get" + b" a" * 10_000 + b"\r\nmn\r\nget" + b" a" * 500_000 + b"\r\n")
    assert await wire.read_until_closed() == b"END\r\nMN\r\nCLIENT_ERROR line too long\r\n"


async def test_unterminated_line_gets_error(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(b"mn\r\n" + b"x" * (MAX_LINE_BYTES + 1))
    assert await wire.read_until_closed() == b"MN\r\nCLIENT_ERROR line too long\r\n"


async def test_slow_reader_gets_all_replies_and_blocks_no_other_client(
    served: MemcachedFixture,
) -> None:
    size = 100_000
    times = 400
    wire = await served.connect()
    assert await wire.exchange(f"set a 0 0 {size}\r\n{'x' * size}\r\n") == b"STORED\r\n"
    wire.writer.write(b"get a\r\n" * times)
    for _ in range(20):
        assert await served.exchange("mg a\r\n") == b"HD\r\n"
    reply = await wire.exchange("")
    assert len(reply) == times * (size + len("VALUE a 0 100000\r\n\r\nEND\r\n"))


async def test_replies_are_written_no_faster_than_client_reads(served: MemcachedFixture) -> None:
    """Otherwise a pipeline of reads would exceed the memory budget and get its client evicted."""
    size = 100_000
    times = 200
    wire = await served.connect()
    assert await wire.exchange(f"set a 0 0 {size}\r\n{'x' * size}\r\n") == b"STORED\r\n"
    served.clients.memory.max_bytes = 2_000_000
    wire.writer.write(b"get a\r\n")
    await wire.reader.readuntil(b"END\r\n")
    wire.writer.write(b"get a\r\n" * times)
    for _ in range(5):
        assert await served.exchange("mg a\r\n") == b"HD\r\n"
    reply = await wire.exchange("")
    assert len(reply) == times * (size + len("VALUE a 0 100000\r\n\r\nEND\r\n"))


async def test_client_over_memory_limit_gets_error(served: MemcachedFixture) -> None:
    served.clients.memory.max_bytes = MAX_LINE_BYTES // 2
    wire = await served.connect()
    wire.writer.write(b"get " + b"x" * (MAX_LINE_BYTES - 10))
    assert (
        b"SERVER_ERROR Client evicted: client buffers exceed max_memory_clients"
        in await wire.read_until_closed()
    )


async def test_client_beyond_max_clients_is_rejected(served: MemcachedFixture) -> None:
    wires = [await served.connect() for _ in range(50)]
    assert await wires[-1].exchange("") == b""
    assert (
        await (await served.connect()).read_until_closed() == b"ERROR Too many open connections\r\n"
    )


async def test_drain_replies_to_received_commands(served: MemcachedFixture) -> None:
    wire = await served.connect()
    await wire.exchange("")
    wire.writer.write(b"set a 0 0 1\r\n1\r\n")
    while await served.exchange("get a\r\n") == b"END\r\n":
        await asyncio.sleep(0)
    await served.server.drain(60)
    assert await wire.read_until_closed() == b"STORED\r\n"


@pytest.mark.parametrize("served", ["sesame"], indirect=True)
async def test_text_authentication_uses_value_of_first_set(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(
        b"get a\r\nset a 0 0 12\r\ndefault open\r\nset x 0 0 14\r\ndefault sesame\r\n"
    )
    assert await wire.exchange("get a\r\n") == (
        b"CLIENT_ERROR unauthenticated\r\nCLIENT_ERROR authentication failure\r\nSTORED\r\nEND\r\n"
    )
    assert served.node.metrics.auth_failures["memcached"] == 1


@pytest.mark.parametrize("served", ["sesame"], indirect=True)
async def test_unauthenticated_input_is_limited(served: MemcachedFixture) -> None:
    wire = await served.connect()
    wire.writer.write(b"set a 0 0 5000\r\n" + b"x" * 5000 + b"\r\n" + b"x" * 5000)
    assert (
        await wire.read_until_closed()
        == b"CLIENT_ERROR unauthenticated\r\nCLIENT_ERROR line too long\r\n"
    )


async def test_flush_of_only_some_groups_is_outcome_unknown(
    served: MemcachedFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit(
        context: RequestContext,
        ops: Sequence[Clear],
        finish: Callable[..., None],
        *,
        arc: Arc,
        **_: None,
    ) -> None:
        finish([Result(Status.UNAVAILABLE if owner_of(arc) == 1 else Status.OK)])

    monkeypatch.setattr(served.node, "submit", submit)
    reply = await served.exchange("flush_all\r\n")
    assert reply.startswith(b"SERVER_ERROR outcome unknown")


def set_command(key, value):
    return f"set {key} 0 0 {len(value)}\r\n{value}\r\n"


@pytest.mark.parametrize(
    ("earlier", "key", "value", "is_login"),
    [
        ("", "any", "billing sesame", True),
        ("get a\r\n", "any", "billing sesame", True),
        (set_command("a", "1"), "login", "billing sesame", True),
        (set_command("a", "billing sesame"), "any", "billing sesame", True),
        ("", "login", "default sesame", True),
        ("", "any", "billing address", False),
        ("", "any", "default theme", False),
        ("", "login", "nobody sesame", False),
    ],
)
async def test_login_of_authenticated_client_is_not_stored(served, earlier, key, value, is_login):
    billing = with_rules(User(b"billing"), [b"on", b">sesame", b"~*", b"+@all"])
    served.server.context.access.set_users({b"billing": billing})
    wire = await served.connect()
    await wire.exchange(earlier)
    wire.writer.write(set_command(key, value).encode())
    assert await wire.reader.readline() == b"STORED\r\n"
    stored = f"VALUE {key} 0 {len(value)}\r\n{value}\r\nEND\r\n".encode()
    assert await wire.exchange(f"get {key}\r\n") == (b"END\r\n" if is_login else stored)
    (connection,) = served.server.connections
    assert connection.identity.user.name == (value.split()[0].encode() if is_login else b"default")


async def test_wrong_login_of_authenticated_client_is_not_stored(served):
    billing = with_rules(User(b"billing"), [b"on", b">sesame", b"~*", b"+@all"])
    served.server.context.access.set_users({b"billing": billing})
    replies = await served.exchange(set_command("login", "billing outdated") + "get login\r\n")
    assert replies == b"CLIENT_ERROR authentication failure\r\nEND\r\n"
