"""Observation of the leaders of a cluster of real processes."""

import re
import urllib.request

from raftcache.testing.local_cluster import LocalCluster, cluster_status
from tests.support.waiting import wait_until


def elections(cluster: LocalCluster) -> float:
    """Return the number of elections that all nodes have started, including those for transfers."""
    total = 0.0
    for url in cluster.urls:
        with urllib.request.urlopen(f"{url}/metrics", timeout=30) as response:
            found = re.findall(rb"^raftcache_\w*elections_total\S* (\S+)", response.read(), re.M)
        assert found
        total += sum(map(float, found))
    return total


def wait_for_preferred_leaders(cluster: LocalCluster) -> None:
    """Wait until each group is led by its first replica, so that no leadership transfer is pending.

    An even distribution is not sufficient, because two nodes may be about to exchange groups. The
    cluster must use ``leader_placement = "spread"``.
    """

    def has_preferred_leaders(url: str) -> bool:
        status = cluster_status(url)
        return status is not None and all(
            group["leader"] == group["replicas"][0] for group in status["groups"]
        )

    wait_until(
        lambda: all(map(has_preferred_leaders, cluster.urls)),
        "every group has its preferred leader",
    )
