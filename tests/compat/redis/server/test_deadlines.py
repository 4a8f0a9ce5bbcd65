"""Commands delayed by ``CLIENT PAUSE`` still time out, because the client may have retried them.

``tests.server.net.test_deadlines`` covers other kinds of delay, on all listeners.
"""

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
    "blocking": (("BLPOP", "list", "0"),),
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


@pytest.mark.parametrize(
    "command", ["SMOVE %b %b a", "RPOPLPUSH %b %b", "LMPOP 2 %b %b LEFT", "BLPOP %b %b 0"]
)
def test_cross_group_move_or_pop_times_out_with_its_pipeline(command: str) -> None:
    stage = Stage(size=1, groups=2, durable=False)
    admin = Client(stage, "n1")
    source = stage.key_of(0)
    admin.pipeline(("SADD" if "SMOVE" in command else "RPUSH", source, "a"))
    client = admin.another()
    pause(admin)
    client.send(("INCR", "n"), tuple((command.encode() % (source, stage.key_of(1))).split()))
    assert all(reply.startswith(REJECTED) for reply in client.replies(2))
    assert admin.pipeline(("EXISTS", source)) == [b":1\r\n"]


def test_half_closed_client_gets_replies_unless_paused(stage: Stage) -> None:
    admin = Client(stage, "n1")
    client = admin.another()
    client.send(("INCR", "n"))
    client.half_close()
    assert client.replies(1) == [b":1\r\n"]
    pause(admin)
    reader = admin.another()
    writer = admin.another()
    for each, command in (reader, ("GET", "n")), (writer, ("INCR", "n")):
        each.send(command)
        each.half_close()
    assert reader.replies(1) == [b"$1\r\n1\r\n"]
    stage.wait(1.0)
    assert writer.closed


def test_progressing_pipeline_does_not_time_out() -> None:
    """The client keeps receiving replies, so it has no reason to give up."""
    stage = Stage(durable=False)
    count = 200
    timeout_s = 0.05
    client = Client(stage, "n1", front_end(stage, "n1", limits=Limits(default_timeout=timeout_s)))
    started = stage.scheduler.now
    replies = client.pipeline(*[("INCR", "n"), ("DBSIZE",)] * count)[::2]
    assert replies == [b":%d\r\n" % number for number in range(1, count + 1)]
    assert stage.scheduler.now - started > 2 * timeout_s


def test_time_spent_blocked_does_not_count_toward_the_next_timeout(stage: Stage) -> None:
    client = Client(stage, "n1")
    client.send(("BLPOP", "list", str(TIMEOUT_S + 1)), *[("BLPOP", "list", "0")] * 2)
    stage.wait(2 * TIMEOUT_S + 2)
    client.another().pipeline(("RPUSH", "list", "a", "b"))
    assert [reply[:3] for reply in client.replies(3)] == [b"*-1", b"*2\r", b"*2\r"]


@pytest.mark.parametrize(
    "commands",
    [
        "INCR stalled; BLPOP list 0",
        "INCR stalled; RPOPLPUSH list other",
        "INCR stalled; LMPOP 2 list other LEFT",
        "INCR stalled; EXISTS stalled other; BLPOP list 0",
        "INCR stalled; XREAD BLOCK 1 STREAMS other 0; LPOP list",
        "INCR stalled; PUBLISH channel message; LPOP list",
        "SMOVE set stalled a; INCR stalled; BLPOP list 0",
        "RPOPLPUSH list stalled; INCR stalled; BLPOP list 0",
        "RENAME set stalled; SMOVE set stalled a; INCR stalled; BLPOP list 0",
        "SUNIONSTORE stalled set; INCR stalled; BLPOP list 0",
        "MSET other 1 stalled 1; LPUSH stalled a; BLPOP list 0",
    ],
)
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("pause_ms", [0, 500])
def test_pipeline_times_out_with_its_first_command(
    commands: str, native: bool, pause_ms: int
) -> None:
    stage = Stage(size=1, groups=3, durable=False, native=native)
    keys = {name: stage.key_of(group) for group, name in enumerate(("list", "other", "stalled"))}
    keys["set"] = stage.key_of(0, 1)
    client = Client(stage, "n1", front_end(stage, "n1", native))
    client.pipeline(("RPUSH", keys["list"], "a"), ("SADD", keys["set"], "a"))
    stage.node().replicas[2].proposer.pause()
    pipeline = [tuple(keys.get(x, x) for x in each.split()) for each in commands.split(";")]
    if pause_ms:
        client.pipeline(("CLIENT", "PAUSE", str(pause_ms)))
    client.send(*pipeline)
    stage.wait(TIMEOUT_S + 1)
    assert client.data.count(b"\r\n") == len(pipeline)
    assert client.replies(len(pipeline))[-1].startswith(REJECTED)
    assert client.pipeline(("LLEN", keys["list"])) == [b":1\r\n"]


@pytest.mark.parametrize("command", ["PUBLISH channel message", "FLUSHALL", "ACL SETUSER u"])
def test_paused_command_without_keys_is_rejected_at_its_deadline(
    stage: Stage, command: str
) -> None:
    client = Client(stage, "n1")
    client.pipeline(("CLIENT", "PAUSE", "3600000"))
    client.send(tuple(command.split()))
    stage.wait(TIMEOUT_S)
    assert client.replies(1)[0].startswith(b"-CLUSTERDOWN")


@pytest.mark.parametrize("native", [False, True])
def test_success_just_before_the_deadline_restarts_the_timeout(native: bool) -> None:
    stage = Stage(size=1, groups=2, durable=False, native=native)
    client = Client(stage, "n1", front_end(stage, "n1", native))
    replicas = stage.node().replicas
    replicas[0].proposer.pause()
    replicas[1].proposer.pause()
    client.send(("SET", stage.key_of(0), "1"), ("FLUSHALL",))
    stage.wait(TIMEOUT_S - 0.05)
    replicas[0].proposer.resume()
    stage.wait(1.0)
    replicas[1].proposer.resume()
    assert client.replies(2) == [b"+OK\r\n"] * 2
