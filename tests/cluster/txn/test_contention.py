"""Cross-group commands under a continuous stream of conflicting writes, in virtual time."""

from collections.abc import Sequence

import pytest

from raftcache.cache.ops import Result, Simple, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client


def repeat(stage: Stage, op: Simple, results: list[Result], count: int) -> None:
    """Submit ``op`` back to back through its leader until there are ``count`` results."""
    node = stage.node(stage.leader(stage.slots.group_of(op.key)))

    def submit(previous: Sequence[Result]) -> None:
        results.extend(previous)
        if len(results) < count:
            node.submit(RequestContext(node.now() + 5.0), (op,), submit)

    submit(())


def follower_client(stage: Stage) -> Client:
    stage.lead(0, "n1")
    stage.lead(1, "n1")
    return Client(stage, "n2")


@pytest.mark.parametrize("command", [("COPY",), ("ZUNION", "2")], ids=["write", "read"])
def test_cross_group_command_is_not_starved_by_writes(command: tuple[str, ...]) -> None:
    stage = Stage()
    client = follower_client(stage)
    hot = stage.key_of(0)
    other = stage.key_of(1)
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
