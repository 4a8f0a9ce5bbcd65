"""Observation of the leaders of a cluster of real processes."""

from __future__ import annotations

import re
import urllib.request

from raftcache.testing.local_cluster import LocalCluster, cluster_status
from tests.support.waiting import wait_until


def _metric(url: str, name: bytes) -> float:
    """Return the sum of a node's metric over all groups."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=30) as response:
        found = re.findall(rb"^raftcache_\w*%b\S* (\S+)" % name, response.read(), re.M)
    assert found, name
    return sum(map(float, found))


def elections(cluster: LocalCluster) -> float:
    """Return the number of elections that all nodes have started, including those for transfers."""
    return sum(_metric(url, b"elections_total") for url in cluster.urls)


def wait_for_spread_leaders(cluster: LocalCluster) -> None:
    """Wait until the leaders are distributed evenly, so that none is about to be transferred.

    The cluster must use ``leader_placement = "spread"``.
    """
    # A node reports only the groups of which it has a replica.
    statuses = [cluster_status(url) for url in cluster.urls]
    groups = {group["id"] for status in statuses if status for group in status["groups"]}

    def are_spread() -> bool:
        led = [_metric(url, b"is_leader") for url in cluster.urls]
        return sum(led) == len(groups) and max(led) - min(led) <= 1

    wait_until(are_spread, "the leaders are spread over the nodes")
