"""Tests of the decisions of the chart's rollout controller."""

from __future__ import annotations

import runpy
from typing import Any

import pytest

from raftcache.testing.cluster import Cluster
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

ROLLOUT = runpy.run_path(str(ROOT / "docker" / "chart" / "rollout.py"))


def pod(number: int, text: str) -> Any:
    """Build a pod from ``missing`` or ``REVISION[:unready|:terminating]``."""
    revision, _, state = text.partition(":")
    metadata = {"name": number, "labels": {"controller-revision-hash": revision}}
    if state == "terminating":
        metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    status = {"conditions": [{"type": "Ready", "status": str(state != "unready")}]}
    return None if text == "missing" else {"metadata": metadata, "status": status}


@pytest.mark.parametrize(
    ("pods", "recreated_from", "deleted"),
    [
        ("old old old", "NEW", [2]),
        ("old old old:terminating", "NEW", []),
        ("old old missing", "NEW", []),
        ("old old new:unready", "OLD", []),
        ("old old new", "NEW", [1]),
        ("new new new", "OLD", []),
        ("old:unready old new", "NEW", [0]),
        ("new:unready old old", "OLD", []),
        ("old old:terminating new:unready", "OLD", []),
        ("old:terminating old old:terminating", "OLD", []),
        ("missing old old:unready", "OLD", []),
        ("old:unready old:unready new:unready", "OLD", []),
        ("old failed:unready failed", "NEW", [1]),
        ("old:unready failed:unready failed", "OLD", [1]),
    ],
)
def test_plan_never_stops_a_second_pod(pods: str, recreated_from: str, deleted: list[int]) -> None:
    strategy, found = ROLLOUT["plan"]([pod(*x) for x in enumerate(pods.split())], "old", "new")
    assert strategy == ROLLOUT[f"{recreated_from}_REVISION"]
    assert [x["metadata"]["name"] for x in filter(ROLLOUT["is_present"], found)] == deleted


@pytest.mark.integration
def test_broken_link_is_found_at_the_connected_node() -> None:
    container = {"readinessProbe": {"httpGet": {"scheme": "HTTP"}}}
    connected = {"status": {"podIP": "127.0.0.1"}, "spec": {"containers": [container]}}
    with Cluster(3, memory=True) as cluster:
        port = int(cluster.nodes[2].http_url.rpartition(":")[2])
        assert ROLLOUT["broken_link"](connected, port) is None
        cluster._relays.route({cluster._links[1, 2]: None, cluster._links[2, 1]: None})
        wait_until(lambda: ROLLOUT["broken_link"](connected, port), "the link is reported")
