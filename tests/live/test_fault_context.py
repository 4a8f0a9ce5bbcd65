"""Tests of overlapping faults on one node."""

import asyncio

from jepsen_like.live.fault_context import FaultContext
from tests.support.jepsen.fake_system import FakeSystem


class SlowStartingSystem(FakeSystem):
    """A system whose readiness checks block until the test releases them."""

    def __init__(self) -> None:
        super().__init__()
        self.check_started = asyncio.Event()
        self.release_check = asyncio.Event()
        self.launched: list[str] = []

    async def launch(self, node: str) -> None:
        await super().launch(node)
        self.launched.append(node)

    async def ready(self, node: str) -> bool:
        self.check_started.set()
        await self.release_check.wait()
        return await super().ready(node)


async def test_node_killed_again_during_startup_is_not_a_violation() -> None:
    system = SlowStartingSystem()
    node = system.nodes[0]
    violations: list[tuple[str, str]] = []
    context = FaultContext(
        system,
        lambda: 0.0,
        lambda _: None,
        lambda *violation: violations.append(violation),
        durable=True,
    )

    async def kill() -> None:
        async with context.down([node]):
            pass

    first = asyncio.create_task(kill())
    await system.check_started.wait()  # the node was launched and its readiness check is pending
    assert system.launched == [node]
    second = context.down([node])
    await second.__aenter__()
    system.check_started.clear()
    end = asyncio.create_task(second.__aexit__(None, None, None))
    system.release_check.set()  # the check returns False: the node has not been relaunched yet
    await asyncio.wait_for(asyncio.gather(first, end), 10)
    assert violations == []
    assert system.launched == [node, node]
    assert system.running(node)
