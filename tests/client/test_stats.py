"""Tests of ``Client.stats``."""

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cachetools import LRUCache

from raftcache import Client, Stats, Unavailable
from raftcache.testing.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

NEAR_READS: list[Callable[[Any, str], Any]] = [
    lambda keys, key: keys.get(key),
    lambda keys, key: keys.entry(key),
    lambda keys, key: keys.get_many([key, key.encode()]),
    lambda keys, key: keys.transaction(lambda tx: tx.get(key))(),
]
REMOTE_READS: list[Callable[[Any, str], Any]] = [
    lambda keys, key: keys.entry(key, consistency="stale"),
    lambda keys, key: keys.exists(key),
]


def counted(client: Client, read: Callable[..., Any], *arguments: Any) -> list[int]:
    """Return the near hits, remote hits and misses of a blocking or asyncio call."""
    before = client.stats
    if asyncio.iscoroutine(result := read(*arguments)):
        asyncio.run(result)
    return [new - old for new, old in zip(client.aio.stats, before, strict=True)][:3]


def hold_copy(client: Client, key: str) -> None:
    """Put ``key`` into the near cache, and stop the clock so that its lease does not expire."""
    near: Any = client._keys.near
    near._clock_gettime = lambda _: 0.0

    def is_held() -> bool:
        client.get(key)
        return near.get(key.encode()) is not None

    wait_until(is_held, "a copy")


@pytest.mark.parametrize("near", [False, True])
def test_stats_count_each_remote_read_once(shared: Cluster, near: bool) -> None:
    copies: Any = LRUCache(0) if near else None
    with shared.client(timeout=WAIT_TIMEOUT_S, near=copies) as client:
        keys = client.namespace(f"near:stats:{near}:")
        keys.set_many({"empty": b"", "large": bytes(50_000)})
        assert client.stats[:3] == (0, 0, 0)
        for read in NEAR_READS + REMOTE_READS:
            for each in (keys, keys.aio):
                assert counted(client, read, each, "empty") == [0, 1, 0]
                assert counted(client, read, each, "large") == [0, 1, 0]
                assert counted(client, read, each, "missing") == [0, 0, 1]


def test_stats_count_near_cache_reads(shared: Cluster) -> None:
    with shared.client(timeout=WAIT_TIMEOUT_S, near=LRUCache(9)) as client:
        held, missing, remote = keys = "near:stats:held", "near:stats:missing", "stats:remote"
        client.set_many({held: b"", remote: b""})
        hold_copy(client, held)
        hold_copy(client, missing)
        for read in NEAR_READS:
            for each in (client, client.aio):
                assert counted(client, read, each, held) == [1, 0, 0]
                assert counted(client, read, each, missing) == [0, 0, 1]
        assert counted(client, client.get_many, [*keys, "stats:missing"]) == [1, 1, 2]


def test_stats_lose_no_hits_between_threads(shared: Cluster) -> None:
    key = "near:stats:threads"
    interval = sys.getswitchinterval()
    with shared.client(timeout=WAIT_TIMEOUT_S, near=LRUCache(9)) as client:
        client.set(key, b"")
        hold_copy(client, key)
        before = sum(client.stats[:2])
        sys.setswitchinterval(1e-6)
        try:
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(lambda _: [client.get(key) for _ in range(20_000)], range(4)))
        finally:
            sys.setswitchinterval(interval)
        assert sum(client.stats[:2]) - before == 80_000


async def test_stats_count_a_stampede_once_per_caller(shared: Cluster) -> None:
    async with shared.client(timeout=WAIT_TIMEOUT_S).aio as client:

        async def compute() -> bytes:
            await asyncio.to_thread(wait_until, lambda: client.stats.misses >= 5, "all callers")
            return b""

        for hits in (0, 5):
            await asyncio.gather(*(client.get_or_compute("stats:slow", compute) for _ in range(5)))
            assert client.stats[:3] == (0, hits, 5)


def test_stats_count_retries_and_restart_after_fork(dead_url: str) -> None:
    with Cluster(1, memory=True) as cluster, Client([dead_url, cluster.http_url]) as client:
        client.exists("key")
        assert client.stats.retries >= 1

        def is_not_retried() -> bool:
            before = client.stats.retries
            return not client.exists("key") and client.stats.retries == before

        wait_until(is_not_retried, "a call with one attempt")
        client._keys.dispatcher.state.pid = 0
        assert client.stats == Stats(0, 0, 0, 0)


def test_stats_count_an_outage_as_a_miss_only_if_the_call_returns(dead_url: str) -> None:
    with Client(dead_url, timeout=0.1) as client:
        with pytest.raises(Unavailable):
            client.get("key")
        client.get_or_compute("key", bytes)
        assert client.stats[:3] == (0, 0, 1)
