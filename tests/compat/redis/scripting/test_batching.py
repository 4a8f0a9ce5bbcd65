"""Pipelines of scripts: log entries, order, and the work on the client's node."""

import hashlib
from collections.abc import Callable, Sequence

import pytest

from raftcache.cluster.messages import ScriptUpdate
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client, front_end

Command = tuple[bytes | str, ...]

INCR = "return redis.call('INCR', KEYS[1])"
INCR_UNDECLARED = "return redis.call('INCR', ARGV[1])"
UNITS: dict[str, Callable[[bytes], Sequence[Command]]] = {
    "EVAL": lambda key: [("EVAL", INCR, "1", key)],
    "EVALSHA": lambda key: [("EVALSHA", sha(INCR), "1", key)],
    "MULTI": lambda key: [("MULTI",), ("EVAL", INCR, "1", key), ("GET", key), ("EXEC",)],
    "PUBLISH": lambda key: [("EVAL", "redis.call('PUBLISH', 'c', 'm') " + INCR, "1", key)],
    "mixture": lambda key: [("GET", key), ("EVAL", INCR, "1", key), ("SET", b"{%b}" % key, "v")],
}
"""Commands that increment a key once."""


def sha(source: str) -> str:
    return hashlib.sha1(source.encode()).hexdigest()


def numbers(*values: int) -> list[bytes]:
    return [b":%d\r\n" % value for value in values]


def entries(stage: Stage) -> int:
    """Return the total number of log entries of all groups."""
    leaders = (stage.node(stage.leader(group)).replicas[group] for group in range(GROUPS))
    return sum(replica.raft.log.last_index for replica in leaders)


@pytest.fixture(params=["native", "python"])
def setup(request: pytest.FixtureRequest) -> tuple[Stage, Client]:
    """Return a cluster, and a client of a node that does not lead group 1."""
    stage = Stage(durable=False, groups=GROUPS)
    name = stage.followers(1)[0]
    return stage, Client(stage, name, front_end(stage, name, native=request.param == "native"))


def test_pipelined_scripts_share_log_entries(setup: tuple[Stage, Client]) -> None:
    stage, client = setup
    client.pipeline(("SCRIPT", "LOAD", INCR))
    for number, (name, unit) in enumerate(UNITS.items()):
        keys = [stage.key_of(group, number) for group in range(GROUPS)]
        before = entries(stage)
        client.pipeline(*(command for key in keys * 16 for command in unit(key)))
        assert entries(stage) - before <= 5 * GROUPS, name
        assert client.pipeline(*(("INCR", key) for key in keys)) == numbers(17) * GROUPS, name


def test_scripts_with_undeclared_keys_share_log_entries(setup: tuple[Stage, Client]) -> None:
    stage, client = setup
    call = ("EVAL", INCR_UNDECLARED, "1", stage.key_of(1), stage.key_of(1, 1))
    before = entries(stage)
    assert client.pipeline(*[call] * 40) == numbers(*range(1, 41))
    assert entries(stage) - before <= 6


def test_script_with_undeclared_key_of_another_group_keeps_its_order(
    setup: tuple[Stage, Client],
) -> None:
    stage, client = setup
    other = stage.key_of(2)
    commands = [("INCR", other), ("EVAL", INCR_UNDECLARED, "1", stage.key_of(1), other)]
    assert client.pipeline(*commands * 4) == numbers(*range(1, 9))


def test_script_that_first_crosses_groups_mid_pipeline_keeps_its_order(
    setup: tuple[Stage, Client],
) -> None:
    stage, client = setup
    own = stage.key_of(1)
    other = stage.key_of(2)
    assert client.pipeline(("EVAL", INCR_UNDECLARED, "1", own, own)) == numbers(1)
    commands = [("EVAL", INCR_UNDECLARED, "1", own, other), ("INCR", other), ("INCR", own)]
    assert client.pipeline(*commands) == numbers(1, 2, 2)


def test_new_script_can_be_called_by_hash_in_the_same_pipeline(setup: tuple[Stage, Client]) -> None:
    stage, client = setup
    for number in range(4):
        source = f"{INCR} -- {number}"
        key = stage.key_of(1, number)
        load = ("SCRIPT", "LOAD", source) if number % 2 else ("EVAL", source, "1", stage.key_of(2))
        call = ("EVALSHA", sha(source), "1", key)
        commands = [call, load, call, ("INCR", key)]
        replies = client.pipeline(*([("MULTI",), *commands, ("EXEC",)] if number > 1 else commands))
        assert b"-NOSCRIPT" in b"".join(replies)
        assert b"".join(replies).endswith(b":1\r\n:2\r\n")


def test_leader_fetches_a_missing_source_in_order(setup: tuple[Stage, Client]) -> None:
    stage, client = setup
    key = stage.key_of(1)
    client.pipeline(("SCRIPT", "LOAD", INCR))
    stage.wait(0.1)
    stage.node(stage.leader(1)).redis.scripts.on_update("n1", ScriptUpdate([], flush=True))
    call = ("EVALSHA", sha(INCR), "1", key)
    assert client.pipeline(call, ("INCR", key), call) == numbers(1, 2, 3)


def test_messages_are_published_in_the_order_of_the_commands(setup: tuple[Stage, Client]) -> None:
    stage, client = setup
    listener = Client(stage, stage.leader(1))
    listener.pipeline(("SUBSCRIBE", "news"))

    def script(number: int) -> Command:
        source = "redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'news', ARGV[1])"
        return "EVAL", source, "1", stage.key_of(number % GROUPS), str(number)

    client.pipeline(*map(script, range(8)), ("PUBLISH", "news", "8"), script(9))
    publish = [("PUBLISH", "news", str(number)) for number in (10, 12)]
    client.pipeline(("MULTI",), publish[0], script(11), publish[1], script(13), ("EXEC",))
    client.send(script(14))
    client.half_close()
    stage.wait(0.2)
    assert [*map(int, listener.unread.split()[6::7])] == [*range(15)]


def test_transaction_runs_thousands_of_scripts() -> None:
    client = Client(Stage(size=1, durable=False, groups=GROUPS), "n1")
    call = ("EVAL", INCR, "9", *(f"{{q}}{number}" for number in range(9)))
    client.send(("MULTI",), *[call] * 2000, ("EXEC",))
    assert client.replies(2002)[-1] == b"*2000\r\n" + b"".join(numbers(*range(1, 2001)))
