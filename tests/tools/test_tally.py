"""Tests that each count of the demos' tally rises for its cause, and for no other."""

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from raftcache.testing.cluster import Cluster
from raftcache.tools import tally
from raftcache.tools.http_client import HttpResponse
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

KEY = tally.KEYS[0]


class Probe(tally.Observer):
    """An observer that keeps its events, and whose requests for ``KEY`` can be falsified."""

    def __init__(self, url: str) -> None:
        self.events: list[str] = []
        super().__init__([url], None, self.events.append)
        self.faults: dict[str, list[str]] = {"GET": [], "PUT": []}
        """What happens to the next requests, by method."""
        self._first: dict[str, HttpResponse] = {}
        self._rejected: bytes | None = None

    async def _request(
        self, method: str, url: str, timeout_s: float, **options: Any
    ) -> HttpResponse:
        if not url.endswith(KEY):
            return await super()._request(method, url, timeout_s, **options)
        match fault := self.faults[method].pop() if self.faults[method] else "":
            case "old":
                return self._first[method]
            case "missing" | "rejected":
                self._rejected = options.get("data")
                return HttpResponse(url, 404 if fault == "missing" else 503, {}, b"")
            case "overtaken":  # the previous attempt is applied instead
                await super()._request(method, url, 60, data=self._rejected)
                return HttpResponse(url, 200, {"ETag": options["headers"]["If-Match"]}, b"")
            case "dropped":
                return HttpResponse(url, 200, {"ETag": f'"{2**62}"'}, b"")
        response = await super()._request(method, url, timeout_s, **options)
        if response.status == 200:
            self._first.setdefault(method, response)
        return HttpResponse(url, 504, {}, b"") if fault == "uncertain" else response

    async def until(self, condition: Callable[[], object]) -> None:
        await asyncio.to_thread(wait_until, condition, f"the tally has changed: {self.events}")

    async def settle(self) -> tuple[int, int]:
        """Return the lost writes and stale reads, once every key has had several more writes."""
        await self.until(lambda: not any(self.faults.values()))
        targets = [(key, key.results + 5) for key in self._keys.values()]
        await self.until(lambda: all(key.results >= target for key, target in targets))
        return self.tally.lost, self.tally.stale


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, groups=2, memory=True, no_evict_prefixes=tally.PREFIX) as started:
        yield started


@contextlib.asynccontextmanager
async def observing(cluster: Cluster) -> AsyncIterator[Probe]:
    observer = Probe(cluster.node(1).http_url)
    running = asyncio.create_task(observer.run(workload=True))
    try:
        yield observer
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


@pytest.fixture
async def probe(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Probe]:
    monkeypatch.setattr(tally, "WRITE_INTERVAL_S", 0.05)
    async with observing(cluster) as observer:
        assert await observer.settle() == (0, 0)
        assert observer.tally.acknowledged
        yield observer


@pytest.mark.parametrize("fault", ["dropped", "overtaken"])
async def test_tally_counts_write_that_was_acknowledged_but_not_applied(
    probe: Probe, fault: str
) -> None:
    probe.faults["PUT"] = [fault, "rejected"]
    assert await probe.settle() == (1, 0)
    assert f"LOST WRITE: {KEY} has an older version" in probe.events


@pytest.mark.parametrize("fault", ["old", "missing"])
async def test_tally_counts_stale_read(probe: Probe, fault: str) -> None:
    probe.faults["GET"] = [fault]
    await probe.until(lambda: probe.tally.stale)
    assert await probe.settle() == (0, 1)


@pytest.mark.parametrize("fault", ["rejected", "uncertain"])
async def test_tally_counts_failed_writes_as_pause(probe: Probe, fault: str) -> None:
    probe.faults["PUT"] = [fault] * 150
    assert await probe.settle() == (0, 0)
    assert probe.tally.longest_pause_s > 149 * tally.RETRY_INTERVAL_S
    assert probe.events[-1] == "Writes have resumed"


@pytest.mark.parametrize(
    "command",
    [f"DEL {KEY}", f"PEXPIRE {KEY} 1", "FLUSHALL", f"SET {KEY} x", f"SET {KEY} 'write 1'"],
)
async def test_tally_accepts_change_by_another_client(
    probe: Probe, cluster: Cluster, command: str
) -> None:
    await asyncio.to_thread(cluster.client().command, *shlex.split(command))
    assert await probe.settle() == (0, 0)


async def test_tally_counts_evicted_keys() -> None:
    with Cluster(1, groups=1, memory=True, max_memory="32MB", policy="allkeys-lru") as small:
        async with observing(small) as probe:
            assert await probe.settle() == (0, 0)
            client = small.client()
            for number in range(200):  # blocks the event loop, so that the keys stay idle
                client.command("SET", f"big{number}", "x" * 200_000)
            assert await probe.settle() == (len(tally.KEYS), 0), probe.events


async def test_tally_reports_a_rejected_watch_stream(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tally, "PREFIX", "a&key=b")
    monkeypatch.setattr(tally, "REPORTED_STALL_S", 0.0)
    async with observing(cluster) as probe:
        await probe.until(lambda: any("waits for the watch stream" in x for x in probe.events))
        await probe.until(lambda: "400" in probe._watch_error)


async def test_tally_counts_keys_that_a_restart_has_lost(probe: Probe, cluster: Cluster) -> None:
    await asyncio.to_thread(cluster.kill, 1)
    await asyncio.to_thread(cluster.start, 1)
    assert await probe.settle() == (len(tally.KEYS), 0)
    assert f"LOST WRITE: {KEY} is missing" in probe.events
