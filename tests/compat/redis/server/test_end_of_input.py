"""Clients that half-close their connection and still expect replies.

``conftest`` runs these tests on both event loops, which handle end of input differently.
"""

import pytest

from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.dispatch import plan
from raftcache.compat.redis.server.replies import UNAVAILABLE, error
from raftcache.compat.redis.server.session import Session
from raftcache.server.net.connection import MAX_BACKLOG_BYTES
from tests.support.resp.server import SMALL, Served
from tests.support.resp.wire import command


async def test_half_closed_client_receives_all_replies(served: Served) -> None:
    count = 20_000
    sent = command("INCR", "n") * count + command("EVAL", "return redis.call('GET', 'n')", 0)
    received = await send_and_half_close(
        served, sent + command("MULTI") + command("INCR", "n") + b"*1\r\n$4"
    )
    numbers = b"".join(b":%d\r\n" % i for i in range(1, count + 1))
    assert received == numbers + b"$5\r\n20000\r\n+OK\r\n+QUEUED\r\n"
    assert await served.call("GET", "n") == b"$5\r\n20000\r\n"


async def send_and_half_close(served: Served, sent: bytes) -> bytes:
    """Send ``sent``, half-close the connection, and return everything that the server replies."""
    wire = await served.connect()
    wire.writer.write(sent)
    wire.writer.write_eof()
    return await wire.read_until_closed()


@pytest.mark.parametrize(
    "sent", [b"", b"GET", b"*1\r\n$4\r\nPI", b"GET a\r\n", b"QUIT\r\nPING\r\n"]
)
async def test_end_of_input_closes_idle_connection(sent: bytes, served: Served) -> None:
    expected = {b"GET a\r\n": b"$-1\r\n", b"QUIT\r\nPING\r\n": b"+OK\r\n"}
    assert await send_and_half_close(served, sent) == expected.get(sent, b"")


async def test_half_close_with_backlog_receives_all_replies(served: Served) -> None:
    value = b"x" * SMALL.max_value_bytes
    count = 4 * MAX_BACKLOG_BYTES // len(value)
    sent = (command("SET", "k", value) + command("GET", "k")) * count
    received = await send_and_half_close(served, sent)
    assert received == (b"+OK\r\n" + b"$%d\r\n%b\r\n" % (len(value), value)) * count


async def test_half_close_drops_paused_commands(served: Served) -> None:
    await served.call("CLIENT", "PAUSE", 60_000, "WRITE")
    assert (
        await send_and_half_close(served, command("GET", "n") + command("INCR", "n")) == b"$-1\r\n"
    )
    await served.call("CLIENT", "UNPAUSE")
    assert await served.call("GET", "n") == b"$-1\r\n"


async def test_disconnect_before_cluster_version_discards_transaction(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A starting node delays commands that require a cluster version, even after ``MULTI``."""
    await served.call("PUBLISH", "channel", "before")
    session = Session(served.server.backend)
    plan(session, [b"MULTI"])
    with monkeypatch.context() as starting:

        async def disconnect_while_waiting(session: Session, seconds: float) -> None:
            session.end_transaction()
            starting.undo()

        starting.setattr(Backend, "cluster_version", 0)
        starting.setattr(Session, "sleep", disconnect_while_waiting)
        _, steps = plan(session, [b"PUBLISH", b"channel", b"half"])
        assert callable(steps)
        assert await steps() == error(UNAVAILABLE)
