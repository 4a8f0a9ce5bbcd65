"""A node that takes long to load its data, in virtual time."""

import asyncio

import pytest

from raftcache.node import Node
from tests.support.cluster.stage import Stage


def test_startup_grace_begins_after_loading(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(groups=1)
    start = Node.start
    waits = []

    async def start_late(node: Node) -> None:
        await asyncio.sleep(4)
        await start(node)
        waits.append(node.users.when_current(node.users.starting_until, lambda: None))

    monkeypatch.setattr(Node, "start", start_late)
    stage.cluster.crash("n3", power=False)
    stage.cluster.start("n3")
    stage.until(lambda: bool(waits))
    assert waits == [True], "a login waits for the user table"
