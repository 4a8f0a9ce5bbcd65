"""Writes that arrive at about the same time share log entries and frames."""

import asyncio

from raftcache.cache.ops import Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage
from tests.support.cluster.writes import entries


def test_clients_of_one_batch_share_the_next_batch(stage: Stage) -> None:
    """One client takes two more event-loop ticks than the other to send its next write."""
    via = stage.leader(0)
    node = stage.node(via)
    runtime = stage.node(via).runtime
    keys = [stage.key_of(0, number) for number in range(4)]
    second: list[asyncio.Future[Result]] = []

    def write(key: bytes) -> asyncio.Future[Result]:
        return node.write(RequestContext(node.now() + 5.0), Set(key, b"v"))

    def write_again(key: bytes, ticks: int) -> None:
        if ticks:
            runtime.call_soon(write_again, key, ticks - 1)
        else:
            second.append(write(key))

    stage.wait(1.0)
    before = entries(stage, 0)
    first = [write(keys[0]), write(keys[1])]
    first[0].add_done_callback(lambda _: write_again(keys[2], 0))
    first[1].add_done_callback(lambda _: write_again(keys[3], 2))
    stage.until(lambda: len(second) == 2 and all(future.done() for future in second))
    assert [future.result().status for future in (*first, *second)] == [Status.CREATED] * 4
    assert entries(stage, 0) - before == 2


def test_groups_on_one_node_batch_their_writes() -> None:
    """A write to one group waits for another group's in-flight entry to complete.

    Their next entries can then share frames and include the follow-up requests of the same clients.
    """
    stage = Stage(size=1)
    stage.cluster.disks["n1"].sync_seconds = (0.0005, 0.0005)
    stage.wait(1.0)
    node = stage.node()

    def write(group: int) -> asyncio.Future[Result]:
        return node.write(RequestContext(node.now() + 5.0), Set(stage.key_of(group), b"v"))

    logs = [node.replicas[group].raft.log for group in (0, 1)]
    before = [log.last_index for log in logs]
    first = write(0)
    stage.until(lambda: logs[0].last_index > before[0])
    second = write(1)
    waited: list[bool] = []
    first.add_done_callback(lambda _: waited.append(logs[1].last_index == before[1]))
    assert stage.result(first).status is stage.result(second).status is Status.CREATED
    assert waited == [True]
