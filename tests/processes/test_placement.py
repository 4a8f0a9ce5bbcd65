"""With five nodes and three replicas, nodes serve groups that they do not host."""

import aiohttp
import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.processes.cluster import kill

pytestmark = pytest.mark.integration

KEYS = 120


async def test_any_node_serves_every_key_after_a_crash(
    http: aiohttp.ClientSession,
) -> None:
    with LocalCluster(ClusterSpec(nodes=5, groups=8, port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        for i in range(KEYS):
            url = f"{cluster.urls[i % 5]}/v1/keys/key-{i}"
            async with http.put(url, data=f"{i}") as response:
                assert response.status == 201, await response.text()

        kill(cluster, 1)

        survivors = [url for i, url in enumerate(cluster.urls) if i != 1]
        for i in range(KEYS):
            async with http.get(f"{survivors[i % 4]}/v1/keys/key-{i}") as response:
                assert (response.status, await response.text()) == (200, f"{i}")
