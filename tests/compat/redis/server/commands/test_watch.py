"""``EXEC`` fails if a watched key has changed, or if a missing one has existed in the meantime."""

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

NIL = b"*-1\r\n"
GROUPS = 2

Commands = list[tuple[bytes | str, ...]]


@pytest.fixture(scope="module")
def stage() -> Stage:
    return Stage(groups=GROUPS)


def create_and_remove(key: bytes) -> dict[str, Commands]:
    """Return command sequences that create ``key`` and remove it again, by name."""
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


def transaction_bodies(key: bytes, other: bytes) -> dict[str, Commands]:
    """Return the transaction bodies to test, by name. ``other`` is in another group."""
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


@pytest.mark.parametrize("body", transaction_bodies(b"", b""))
def test_watch_detects_key_created_and_removed(stage: Stage, body: str) -> None:
    key = stage.key_of(0)
    other = stage.key_of(1)
    watcher = Client(stage, "n1")
    writer = Client(stage, "n2")
    for label, commands in create_and_remove(key).items():
        writer.pipeline(("DEL", key, other))
        watcher.pipeline(("WATCH", key))
        replies = writer.pipeline(*commands)
        assert not any(reply.startswith(b"-") for reply in replies), replies
        stage.wait(0.05)
        replies = watcher.pipeline(("MULTI",), *transaction_bodies(key, other)[body], ("EXEC",))
        assert replies[-1] == NIL, label
        assert writer.pipeline(("EXISTS", key, other)) == [b":0\r\n"]


@pytest.mark.parametrize("body", transaction_bodies(b"", b""))
def test_watch_ignores_no_op_writes_to_missing_key(stage: Stage, body: str) -> None:
    key = stage.key_of(0)
    other = stage.key_of(1)
    watcher = Client(stage, "n1")
    writer = Client(stage, "n2")
    writer.pipeline(("SET", key, "before"), ("DEL", key, other))
    watcher.pipeline(("WATCH", key))
    writer.pipeline(("DEL", key), ("EXPIRE", key, "10"), ("SET", stage.key_of(0, 1), "another"))
    replies = watcher.pipeline(("MULTI",), *transaction_bodies(key, other)[body], ("EXEC",))
    assert replies[-1].startswith(b"*%d\r\n" % len(transaction_bodies(key, other)[body]))


def test_watch_detects_removed_key_after_snapshot_restore(stage: Stage) -> None:
    """Every replica is restored from a snapshot between ``WATCH`` and ``EXEC``."""
    key = stage.key_of(0)
    watcher = Client(stage, "n1")
    writer = Client(stage, "n2")
    writer.pipeline(("DEL", key))
    watcher.pipeline(("WATCH", key))
    writer.pipeline(("SET", key, "new"), ("DEL", key))
    for node in stage.cluster.nodes.values():
        replica = node.replicas[0]
        restoring = node.replicas[0].snapshot_reader()
        for chunk in replica.snapshot():
            restoring.add(chunk)
        replica.install(restoring.finish())
    assert watcher.pipeline(("MULTI",), ("SET", key, "old"), ("EXEC",))[-1] == NIL


@pytest.mark.parametrize("exists", [False, True])
def test_second_watch_does_not_hide_earlier_change(stage: Stage, exists: bool) -> None:
    watcher = Client(stage, "n1")
    writer = Client(stage, "n2")
    watcher.pipeline(("SET", "k", "first") if exists else ("DEL", "k"), ("WATCH", "k"))
    writer.pipeline(("SET", "k", "new"))
    replies = watcher.pipeline(("WATCH", "k"), ("MULTI",), ("SET", "k", "old"), ("EXEC",))
    assert replies[-1] == NIL


def test_watch_detects_flush_of_existing_key(stage: Stage) -> None:
    watcher = Client(stage, "n1")
    watcher.pipeline(("SET", "k", "v"), ("WATCH", "k"))
    Client(stage, "n2").pipeline(("FLUSHALL",))
    assert watcher.pipeline(("MULTI",), ("SET", "other", "v"), ("EXEC",))[-1] == NIL
