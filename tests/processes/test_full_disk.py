"""Full disks on real processes, with a small tmpfs as each node's data directory."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from tests.support.processes.cluster import NODES, kill, missing

pytestmark = pytest.mark.e2e


SIZE_MIB = 24
BALLAST_MIB = 8
"""Size of a filler file that the test deletes to free space."""
VALUE = 50_000


@pytest.fixture
def small_disks(tmp_path: Path) -> Iterator[Path]:
    """A cluster directory in which each node's data directory is a small tmpfs."""
    if os.geteuid() != 0:
        pytest.skip("mounting a tmpfs requires root")
    mounted: list[Path] = []
    try:
        for i in range(NODES):
            mount_point = tmp_path / "data" / f"n{i + 1}"
            mount_point.mkdir(parents=True)
            command = ["mount", "-t", "tmpfs", "-o", f"size={SIZE_MIB}m", "tmpfs", str(mount_point)]
            done = subprocess.run(command, capture_output=True, text=True)
            if done.returncode:
                pytest.skip(f"cannot mount a tmpfs: {done.stderr.strip()}")
            mounted.append(mount_point)
            (mount_point / "ballast").write_bytes(bytes(BALLAST_MIB * 2**20))
        yield tmp_path / "data"
    finally:
        for mount_point in mounted:
            subprocess.run(["umount", "-l", str(mount_point)], check=False)


async def fill(http: aiohttp.ClientSession, urls: list[str]) -> dict[str, str]:
    """Write through the nodes round-robin until all reject, and return the acknowledged writes."""
    acknowledged: dict[str, str] = {}
    rejecting: set[str] = set()
    for i in range(10_000):
        url = urls[i % NODES]
        key = f"key-{i}"
        value = f"{i}" * (VALUE // len(f"{i}"))
        async with http.put(f"{url}/v1/keys/{key}", data=value) as response:
            if response.status == 201:
                acknowledged[key] = value
                rejecting.clear()
                continue
            problem = await response.json(content_type="application/problem+json")
            assert (response.status, problem["type"]) == (503, "urn:raftcache:problem:storage-full")
            assert response.headers["Retry-After"] == "1"
            rejecting.add(url)
        if len(rejecting) == NODES:
            return acknowledged
    raise AssertionError("the disks did not fill up")


async def write_again(http: aiohttp.ClientSession, url: str, key: str) -> str:
    """Write ``key``, retrying on 503, and return the value."""
    async with asyncio.timeout(10):
        while True:
            async with http.put(f"{url}/v1/keys/{key}", data="again") as response:
                if response.status == 201:
                    return "again"
                assert response.status == 503, await response.text()
            await asyncio.sleep(0.05)


async def test_full_disk_rejects_writes_serves_reads_and_recovers(
    small_disks: Path, http: aiohttp.ClientSession
) -> None:
    with LocalCluster(ClusterSpec(nodes=NODES, groups=1, port=0, directory=small_disks)) as cluster:
        cluster.wait_until_ready()
        acknowledged = await fill(http, cluster.urls)
        assert len(acknowledged) > 100
        # Writes are rejected before every disk is full, so check all nodes.
        statuses = [cluster_status(url) for url in cluster.urls]
        assert any(status and not status["groups"][0]["disk_writable"] for status in statuses)
        for url in cluster.urls:
            assert missing(url, acknowledged) == []

        for i in range(NODES):
            kill(cluster, i)
            cluster.restart(i)
        await asyncio.to_thread(cluster.wait_until_ready)
        assert missing(cluster.urls[0], acknowledged) == []

        for i in range(NODES):
            (small_disks / f"n{i + 1}" / "ballast").unlink()
        for i, url in enumerate(cluster.urls):
            acknowledged[f"again-{i}"] = await write_again(http, url, f"again-{i}")
        for url in cluster.urls:
            assert missing(url, acknowledged) == []
