"""Cross-group commands under a continuous stream of conflicting writes, in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import pytest

from raftcache.cache.commands import COMMANDS_BY_NAME, operation_for
from raftcache.cache.ops import Delete, Incr, Result, Simple, Status
from raftcache.server.resp.scripting import optimistic
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client


def repeat(stage: Stage, op: Simple, results: list[Result], count: int) -> None:
    """Submit ``op`` back to back through its leader until there are ``count`` results."""
    node = stage.node(stage.leader(stage.slots.group_of(op.key)))

    def submit(previous: Sequence[Result]) -> None:
        results.extend(previous)
        if len(results) < count:
            node.submit((op,), node.now() + 5.0, submit)

    submit(())


def follower_client(stage: Stage) -> Client:
    stage.lead(0, "n1")
    stage.lead(1, "n1")
    return Client(stage, "n2")


@pytest.mark.parametrize("command", [("COPY",), ("ZUNION", "2")], ids=["write", "read"])
def test_cross_group_command_is_not_starved_by_writes(command: tuple[str, ...]) -> None:
    stage = Stage()
    client, hot, other = follower_client(stage), stage.key_of(0), stage.key_of(1)
    results: list[Result] = []
    write = operation_for(COMMANDS_BY_NAME["zincrby"], (hot, b"1", b"member"), 0, False)
    for _ in range(3):
        repeat(stage, write, results, 10_000)
        stage.wait(0.0013)
    stage.until(lambda: len(results) > 5)
    assert not client.pipeline((*command, hot, other))[0].startswith(b"-")
    done = len(results)
    assert stage.until(lambda: len(results) > done + 5) < 0.5, "the keys must be unlocked"
    assert {result.status for result in results} <= {Status.OK, Status.CREATED}


def test_cross_group_command_is_retried_without_locks_if_values_are_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(optimistic, "ROUND_BYTES", 10)
    stage = Stage()
    client, hot, other = follower_client(stage), stage.key_of(0), stage.key_of(1)
    stage.set(other, bytes(100))
    results: list[Result] = []
    repeat(stage, Incr(hot, 1), results, 30)
    stage.until(lambda: len(results) > 5)
    assert client.pipeline(("COPY", hot, other, "REPLACE")) == [b":1\r\n"]
    assert stage.read(other).value == b"30"


@pytest.mark.parametrize("command", [("COPY",), ("ZUNION", "2")], ids=["write", "read"])
def test_locked_retry_detects_watched_key_that_was_created_and_deleted(
    command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage()
    client, source, other = follower_client(stage), stage.key_of(0), stage.key_of(1)
    watched = stage.key_of(0, 1)
    client.pipeline(("ZADD", source, "1", "member"), ("WATCH", watched))
    node, commits = stage.node("n2"), list[Callable[[], None]]()
    with monkeypatch.context() as patch:
        atomically = node.atomically
        patch.setattr(node, "atomically", lambda *args: commits.append(partial(atomically, *args)))
        client.send(("MULTI",), (*command, source, other), ("EXEC",))
        stage.until(lambda: bool(commits))
    stage.set(watched, b"1")
    stage.write(Delete(watched))
    node.runtime.call_soon(commits[0])
    assert client.replies(3)[-1] == b"*-1\r\n"
