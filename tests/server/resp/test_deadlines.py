"""What waits in a pause has its time, too. Its client may have given up, and tried again.

(``tests.server.net.test_deadlines`` is about other ways to wait, at all ports.)"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftcache.config.limits import Limits
from raftcache.server.resp.dispatch import plan
from raftcache.server.resp.plans import Job
from raftcache.server.resp.scripting.optimistic import Jobs
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

TIMEOUT_S = Limits().default_timeout_s
REFUSED = b"-CLUSTERDOWN "
WRITES: dict[str, tuple[tuple[bytes | str, ...], ...]] = {
    "one": (("INCR", "n"),),
    "pipeline": (("SET", "n", "1"), ("INCR", "n"), ("APPEND", "n", "0")),
    "keys of several groups": (("MSET", "n", "1", "m", "1", "o", "1"),),
    "transaction": (("MULTI",), ("INCR", "n"), ("EXEC",)),
    "script": (("EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"),),
}


@pytest.fixture
def stage() -> Stage:
    return Stage(size=1, durable=False)


def pause(client: Client) -> Callable[[], object]:
    """Have writes wait; returns what ends that."""
    assert client.ask(("CLIENT", "PAUSE", "3600000", "WRITE")) == [b"+OK\r\n"]
    return lambda: client.ask(("CLIENT", "UNPAUSE"))


@pytest.mark.parametrize("writes", WRITES.values(), ids=WRITES)
def test_tries_of_a_client_with_a_short_timeout_are_not_counted_after_a_pause(
    stage: Stage, writes: tuple[tuple[bytes | str, ...], ...]
) -> None:
    admin = Client(stage, "n1")
    end = pause(admin)
    for _ in range(10):
        client = admin.another()
        client.send(*writes)
        stage.wait(0.2)
        client.hang_up()
    assert admin.ask(("GET", "n")) == [b"$-1\r\n"]
    end()
    stage.wait(1.0)
    assert admin.ask(("GET", "n")) == [b"$-1\r\n"]


@pytest.mark.parametrize("writes", WRITES.values(), ids=WRITES)
def test_what_a_pause_holds_for_too_long_is_refused_in_time(
    stage: Stage, writes: tuple[tuple[bytes | str, ...], ...]
) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    end = pause(admin)
    started = stage.scheduler.now
    client.send(*writes)
    assert client.replies(len(writes))[-1].startswith(REFUSED)
    assert stage.scheduler.now - started < TIMEOUT_S + 0.1
    end()
    stage.wait(1.0)
    assert client.ask(("GET", "n"), ("INCR", "n")) == [b"$-1\r\n", b":1\r\n"]


@pytest.mark.parametrize("write", [WRITES["one"], WRITES["script"]], ids=["command", "script"])
def test_a_refused_transaction_leaves_the_client_in_its_database(
    stage: Stage, write: tuple[tuple[bytes | str, ...], ...]
) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    end = pause(admin)
    client.send(("MULTI",), ("SELECT", "3"), *write, ("EXEC",))
    assert client.replies(4)[-1].startswith(REFUSED)
    end()
    assert client.ask(("SET", "n", "7")) == [b"+OK\r\n"]
    assert admin.ask(("GET", "n")) == [b"$1\r\n7\r\n"]


def test_a_script_whose_time_is_over_does_not_run_with_others_of_its_keys(stage: Stage) -> None:
    """Scripts for the same keys run together."""
    client, now = Client(stage, "n1"), stage.node().now()
    session = client._connection.session
    assert session is not None
    jobs, replies = session.backend.shared(Jobs), list[bytes]()
    for deadline in (now + 1.0, now - 1.0):
        _, job = plan(session, [b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"n"])
        assert isinstance(job, Job)
        jobs.begin(job, deadline, replies.append)
    stage.wait(0.5)
    assert replies[0].startswith(REFUSED) and replies[1:] == [b":1\r\n"]


def test_who_closes_its_side_gets_its_answers_unless_a_pause_holds_them(stage: Stage) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    client.send(("INCR", "n"))
    client.hang_up()
    assert client.replies(1) == [b":1\r\n"]
    pause(admin)
    reader, writer = admin.another(), admin.another()
    for each, command in (reader, ("GET", "n")), (writer, ("INCR", "n")):
        each.send(command)
        each.hang_up()
    assert reader.replies(1) == [b"$1\r\n1\r\n"]
    stage.wait(1.0)
    assert writer.closed


def test_a_pipeline_that_goes_on_may_take_as_long_as_it_wants() -> None:
    """Its client hears replies all the time, and waits."""
    stage, count, timeout_s = Stage(durable=False), 200, 0.05
    client = Client(stage, "n1", front_end(stage, "n1", limits=Limits(default_timeout_s=timeout_s)))
    started = stage.scheduler.now
    replies = client.ask(*[("EVAL", "return redis.call('INCR', KEYS[1])", "1", "n")] * count)
    assert replies == [b":%d\r\n" % number for number in range(1, count + 1)]
    assert stage.scheduler.now - started > 2 * timeout_s
