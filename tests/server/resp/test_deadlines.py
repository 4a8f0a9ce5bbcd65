"""Commands delayed by ``CLIENT PAUSE`` still time out, because the client may have retried them.

``tests.server.net.test_deadlines`` covers other kinds of delay, on all listeners.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

TIMEOUT_S = Limits().default_timeout
REJECTED = b"-CLUSTERDOWN "
WRITES: dict[str, tuple[tuple[bytes | str, ...], ...]] = {
    "one": (("INCR", "n"),),
    "pipeline": (("SET", "n", "1"), ("INCR", "n"), ("APPEND", "n", "0")),
    "cross-group": (("MSET", "n", "1", "m", "1", "o", "1"),),
    "transaction": (("MULTI",), ("INCR", "n"), ("EXEC",)),
    "script": (("EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"),),
}


@pytest.fixture
def stage() -> Stage:
    return Stage(size=1, durable=False)


def pause(client: Client) -> Callable[[], object]:
    """Pause writes, and return a function that ends the pause."""
    assert client.pipeline(("CLIENT", "PAUSE", "3600000", "WRITE")) == [b"+OK\r\n"]
    return lambda: client.pipeline(("CLIENT", "UNPAUSE"))


@pytest.mark.parametrize("writes", WRITES.values(), ids=WRITES)
def test_paused_writes_of_disconnected_clients_are_dropped(
    stage: Stage, writes: tuple[tuple[bytes | str, ...], ...]
) -> None:
    admin = Client(stage, "n1")
    unpause = pause(admin)
    for _ in range(10):
        client = admin.another()
        client.send(*writes)
        stage.wait(0.2)
        client.half_close()
    assert admin.pipeline(("GET", "n")) == [b"$-1\r\n"]
    unpause()
    stage.wait(1.0)
    assert admin.pipeline(("GET", "n")) == [b"$-1\r\n"]


@pytest.mark.parametrize("writes", WRITES.values(), ids=WRITES)
def test_paused_write_is_rejected_at_its_deadline(
    stage: Stage, writes: tuple[tuple[bytes | str, ...], ...]
) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    unpause = pause(admin)
    started = stage.scheduler.now
    client.send(*writes)
    assert client.replies(len(writes))[-1].startswith(REJECTED)
    assert stage.scheduler.now - started < TIMEOUT_S + 0.1
    unpause()
    stage.wait(1.0)
    assert client.pipeline(("GET", "n"), ("INCR", "n")) == [b"$-1\r\n", b":1\r\n"]


@pytest.mark.parametrize("write", [WRITES["one"], WRITES["script"]], ids=["command", "script"])
def test_rejected_transaction_keeps_selected_database(
    stage: Stage, write: tuple[tuple[bytes | str, ...], ...]
) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    unpause = pause(admin)
    client.send(("MULTI",), ("SELECT", "3"), *write, ("EXEC",))
    assert client.replies(4)[-1].startswith(REJECTED)
    unpause()
    assert client.pipeline(("SET", "n", "7")) == [b"+OK\r\n"]
    assert admin.pipeline(("GET", "n")) == [b"$1\r\n7\r\n"]


def test_half_closed_client_gets_replies_unless_paused(stage: Stage) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    client.send(("INCR", "n"))
    client.half_close()
    assert client.replies(1) == [b":1\r\n"]
    pause(admin)
    reader, writer = admin.another(), admin.another()
    for each, command in (reader, ("GET", "n")), (writer, ("INCR", "n")):
        each.send(command)
        each.half_close()
    assert reader.replies(1) == [b"$1\r\n1\r\n"]
    stage.wait(1.0)
    assert writer.closed


def test_progressing_pipeline_does_not_time_out() -> None:
    """The client keeps receiving replies, so it has no reason to give up."""
    stage, count, timeout_s = Stage(durable=False), 200, 0.05
    client = Client(stage, "n1", front_end(stage, "n1", limits=Limits(default_timeout=timeout_s)))
    started = stage.scheduler.now
    replies = client.pipeline(*[("INCR", "n"), ("DBSIZE",)] * count)[::2]
    assert replies == [b":%d\r\n" % number for number in range(1, count + 1)]
    assert stage.scheduler.now - started > 2 * timeout_s
