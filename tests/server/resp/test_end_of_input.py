"""Clients that close their sending side, and still want to hear the answers.

``conftest`` has these tests run on both event loops, which treat the end of input differently.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest

from raftcache.server.net.connection import MAX_BACKLOG_BYTES
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.dispatch import plan
from raftcache.server.resp.replies import UNAVAILABLE, error
from raftcache.server.resp.session import Session
from tests.support.resp.server import SMALL, Served
from tests.support.resp.wire import command


async def test_a_client_may_close_its_side_and_gets_every_answer(served: Served) -> None:
    count = 20_000
    sent = command("INCR", "n") * count + command("EVAL", "return redis.call('GET', 'n')", 0)
    answer = await half_closed(served, sent + command("MULTI") + command("INCR", "n") + b"*1\r\n$4")
    numbers = b"".join(b":%d\r\n" % i for i in range(1, count + 1))
    assert answer == numbers + b"$5\r\n20000\r\n+OK\r\n+QUEUED\r\n"
    assert await served.ask("GET", "n") == b"$5\r\n20000\r\n"


async def half_closed(served: Served, sent: bytes) -> bytes:
    """What a client gets that closes its side after what it has sent."""
    wire = await served.connect()
    wire.writer.write(sent)
    wire.writer.write_eof()
    return await wire.ended()


@pytest.mark.parametrize(
    "sent", [b"", b"GET", b"*1\r\n$4\r\nPI", b"GET a\r\n", b"QUIT\r\nPING\r\n"]
)
async def test_the_end_of_input_closes_what_is_idle(sent: bytes, served: Served) -> None:
    expected = {b"GET a\r\n": b"$-1\r\n", b"QUIT\r\nPING\r\n": b"+OK\r\n"}
    assert await half_closed(served, sent) == expected.get(sent, b"")


async def test_who_closes_its_side_behind_a_backlog_gets_every_answer(served: Served) -> None:
    value = b"x" * SMALL.max_value_bytes
    count = 4 * MAX_BACKLOG_BYTES // len(value)
    sent = (command("SET", "k", value) + command("GET", "k")) * count
    answer = await half_closed(served, sent)
    assert answer == (b"+OK\r\n" + b"$%d\r\n%b\r\n" % (len(value), value)) * count


async def test_who_hangs_up_in_a_pause_has_asked_for_nothing(served: Served) -> None:
    await served.ask("CLIENT", "PAUSE", 60_000, "WRITE")
    assert await half_closed(served, command("GET", "n") + command("INCR", "n")) == b"$-1\r\n"
    await served.ask("CLIENT", "UNPAUSE")
    assert await served.ask("GET", "n") == b"$-1\r\n"


async def test_a_transaction_whose_client_leaves_while_the_level_is_unknown_does_nothing(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A starting node holds back commands that require a level, also after ``MULTI``."""
    await served.ask("PUBLISH", "channel", "before")
    session = Session(served.server.backend)
    plan(session, [b"MULTI"])
    with monkeypatch.context() as starting:
        starting.setattr(Backend, "level", 0)
        _, steps = plan(session, [b"PUBLISH", b"channel", b"half"])
        assert isinstance(steps, Generator)
        next(steps)
    session.end_transaction()  # as when the connection is lost
    with pytest.raises(StopIteration) as ended:
        next(steps)
    assert ended.value.value == error(UNAVAILABLE)
