"""``WATCH`` of a key that is missing: whoever makes a value stores it only if nobody was there."""

from __future__ import annotations

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

NIL = b"*-1\r\n"
GROUPS = 2

Commands = list[tuple[bytes | str, ...]]


@pytest.fixture(scope="module")
def stage() -> Stage:
    return Stage(groups=GROUPS)


def visits(key: bytes) -> dict[str, Commands]:
    """All ways of coming and going."""
    script = "redis.call('SET', KEYS[1], 1) redis.call('DEL', KEYS[1])"
    return {
        "deleted": [("SET", key, "new"), ("DEL", key)],
        "in one transaction": [("MULTI",), ("SET", key, "new"), ("DEL", key), ("EXEC",)],
        "in a script": [("EVAL", script, "1", key)],
        "expired": [("SET", key, "new", "PX", "5")],
        "taken": [("INCR", key), ("GETDEL", key)],
        "renamed": [("APPEND", key, "new"), ("RENAME", key, b"elsewhere")],
        "flushed": [("MSET", key, "new", b"other", "new"), ("FLUSHALL",)],
        "expired at once": [("SETNX", key, "new"), ("PEXPIRE", key, "-1")],
    }


def ends(key: bytes, other: bytes) -> dict[str, Commands]:
    """All forms of a transaction. ``other`` is in another group."""
    script = "return redis.call('SET', KEYS[1], 'old')"
    return {
        "one group": [("SET", key, "old")],
        "several groups": [("SET", key, "old"), ("SET", other, "old")],
        "the other group": [("SET", other, "old")],
        "nothing": [],
        "reads": [("GET", key)],
        "reads of several groups": [("GET", key), ("GET", other)],
        "a script": [("EVAL", script, "1", key)],
        "a script in another group": [("EVAL", script, "1", other)],
    }


@pytest.mark.parametrize("end", ends(b"", b""))
def test_a_missing_key_that_came_and_went_has_changed(stage: Stage, end: str) -> None:
    key, other = stage.key_of(0), stage.key_of(1)
    ours, theirs = Client(stage, "n1"), Client(stage, "n2")
    for way, commands in visits(key).items():
        theirs.ask(("DEL", key, other))
        ours.ask(("WATCH", key))
        told = theirs.ask(*commands)
        assert not any(reply.startswith(b"-") for reply in told), told
        stage.wait(0.05)
        told = ours.ask(("MULTI",), *ends(key, other)[end], ("EXEC",))
        assert told[-1] == NIL, way
        assert theirs.ask(("EXISTS", key, other)) == [b":0\r\n"]


@pytest.mark.parametrize("end", ends(b"", b""))
def test_a_missing_key_that_nobody_has_stored_has_not_changed(stage: Stage, end: str) -> None:
    key, other = stage.key_of(0), stage.key_of(1)
    ours, theirs = Client(stage, "n1"), Client(stage, "n2")
    theirs.ask(("SET", key, "before"), ("DEL", key, other))
    ours.ask(("WATCH", key))
    theirs.ask(("DEL", key), ("EXPIRE", key, "10"), ("SET", stage.key_of(0, 1), "another"))
    told = ours.ask(("MULTI",), *ends(key, other)[end], ("EXEC",))
    assert told[-1].startswith(b"*%d\r\n" % len(ends(key, other)[end]))


def test_it_is_known_after_a_snapshot(stage: Stage) -> None:
    """Another replica leads, whose state was restored meanwhile."""
    key = stage.key_of(0)
    ours, theirs = Client(stage, "n1"), Client(stage, "n2")
    theirs.ask(("DEL", key))
    ours.ask(("WATCH", key))
    theirs.ask(("SET", key, "new"), ("DEL", key))
    for node in stage.cluster.nodes.values():
        replica, restoring = node.replicas[0], node.replicas[0].restoring()
        for piece in replica.snapshot():
            restoring.add(piece)
        replica.install(restoring.finish())
    assert ours.ask(("MULTI",), ("SET", key, "old"), ("EXEC",))[-1] == NIL
