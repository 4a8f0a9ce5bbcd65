"""Nodes crash, stop and restart under load without losing acknowledged writes."""

import asyncio
import signal

import aiohttp
import pytest

from raftcache.testing.local_cluster import LocalCluster, is_ready
from tests.support.processes.cluster import NODES, Writer, busiest_leader, kill, missing
from tests.support.waiting import WAIT_TIMEOUT_S

WRITERS = 12


async def _start(writers: list[Writer]) -> asyncio.Future[list[None]]:
    load = asyncio.gather(*(writer.run() for writer in writers))
    while sum(len(writer.acknowledged) for writer in writers) < 300:
        assert not load.done()
        await asyncio.sleep(0.01)
    return load


async def _stop(writers: list[Writer], load: asyncio.Future[list[None]]) -> dict[str, str]:
    for writer in writers:
        writer.stopped = True
    await load
    return {k: v for writer in writers for k, v in writer.acknowledged.items()}


async def _wait_for_writes(
    writers: list[Writer], count: int, limit_s: float = WAIT_TIMEOUT_S
) -> None:
    """Wait until ``count`` more writes have been acknowledged."""
    start = sum(len(writer.acknowledged) for writer in writers)
    async with asyncio.timeout(limit_s):
        while sum(len(writer.acknowledged) for writer in writers) < start + count:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    "mode", [pytest.param("memory_cluster", marks=pytest.mark.slow), "durable_cluster"]
)
async def test_acknowledged_writes_survive_sigkill_of_leader(
    mode: str, request: pytest.FixtureRequest, http: aiohttp.ClientSession
) -> None:
    cluster: LocalCluster = request.getfixturevalue(mode)
    victim = busiest_leader(cluster)
    survivors = [url for i, url in enumerate(cluster.urls) if i != victim]
    writers = [Writer(http, cluster.urls, f"w{i}") for i in range(WRITERS)]
    load = await _start(writers)

    kill(cluster, victim)

    await _wait_for_writes(writers, 500)  # writes resume
    expected = await _stop(writers, load)
    for url in survivors:
        assert missing(url, expected) == []


@pytest.mark.integration
async def test_rolling_restart_causes_no_client_errors(
    durable_cluster: LocalCluster, http: aiohttp.ClientSession
) -> None:
    cluster = durable_cluster
    writers = [Writer(http, cluster.urls, f"w{i}") for i in range(WRITERS)]
    load = await _start(writers)

    for i in range(NODES):
        node = cluster.nodes[i]
        node.process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(node.process.wait, WAIT_TIMEOUT_S) == 0
        cluster.restart(i)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not await asyncio.to_thread(is_ready, node.url):
                await asyncio.sleep(0.02)
        await _wait_for_writes(writers, 100)

    expected = await _stop(writers, load)
    assert [error for writer in writers for error in writer.errors] == []
    assert missing(cluster.urls[0], expected) == []


@pytest.mark.integration
async def test_acknowledged_writes_survive_sigkill_of_all_nodes(
    durable_cluster: LocalCluster, http: aiohttp.ClientSession
) -> None:
    cluster = durable_cluster
    writers = [Writer(http, cluster.urls, f"w{i}") for i in range(WRITERS)]
    load = await _start(writers)

    for i in range(NODES):
        kill(cluster, i)
    expected = await _stop(writers, load)
    for i in range(NODES):
        cluster.restart(i)
    await asyncio.to_thread(cluster.wait_until_ready)

    for url in cluster.urls:
        assert missing(url, expected) == []
