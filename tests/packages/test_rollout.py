"""Tests of the decisions of the chart's rollout controller."""

import runpy
import ssl
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from raftcache.cluster.control.upgrades import Upgrades
from raftcache.testing.cluster import Cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

ROLLOUT = runpy.run_path(str(ROOT / "docker" / "chart" / "rollout.py"))


def pod(number: int, text: str) -> Any:
    """Build a pod from ``missing`` or ``REVISION[:unready|:terminating]``.

    Each revision has its own image, except that ``tuned`` has that of ``old``.
    """
    revision, _, state = text.partition(":")
    metadata = {
        "name": f"n-{number}",
        "uid": number,
        "labels": {"controller-revision-hash": revision},
    }
    if state == "terminating":
        metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    status = {"conditions": [{"type": "Ready", "status": str(state != "unready")}]}
    spec = {"containers": [{"image": "old" if revision == "tuned" else revision}]}
    return None if text == "missing" else {"metadata": metadata, "status": status, "spec": spec}


def roll(pods: str, target: str, readiness_error: Any) -> tuple[Any, set[int], str]:
    """Run two steps. Return the update strategy, the deleted pods and the controller's state."""
    deleted = set()
    items = [pod(*x) for x in enumerate(pods.split())]
    spec = {"replicas": len(items), "selector": {"matchLabels": {}}, "updateStrategy": {"type": ""}}

    def request(method: str, path: str, body: Any = None) -> Any:
        if method == "PATCH":
            spec.update(body["spec"])
        elif method == "DELETE":
            deleted.add(body["preconditions"]["uid"])
        return {
            "metadata": {"annotations": {"raftcache/release": "1"}, "generation": 1},
            "spec": spec,
            "status": {"observedGeneration": 1, "currentRevision": "old", "updateRevision": target},
            "items": filter(None, items),
        }

    step = ROLLOUT["Controller"]("shop", "n", "1").step
    with patch.dict(step.__globals__, request=request, readiness_error=readiness_error):
        step()
        state = step()
    return spec["updateStrategy"], deleted, state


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
    assert [x["metadata"]["uid"] for x in filter(ROLLOUT["is_present"], found)] == deleted


@pytest.mark.parametrize(
    ("pods", "target", "check", "recreated_from", "deleted"),
    [
        ("old old old", "new", "fails", "NEW", {2}),
        ("old old new", "new", "passes", "NEW", {1}),
        ("old old new", "new", "fails", "OLD", set()),
        ("old old new", "new", "unreachable", "OLD", set()),
        ("old old tuned", "tuned", "unreachable", "NEW", {1}),
        ("old missing new", "new", "fails", "OLD", set()),
        ("old missing new", "new", "waits", "OLD", set()),
        ("old missing new", "new", "no quorum", "NEW", set()),
        ("old:terminating old new", "new", "no quorum", "NEW", set()),
        ("old old new", "new", "no quorum", "OLD", set()),
        ("old:unready old new", "new", "fails", "OLD", set()),
        ("old tuned new", "new", "fails", "OLD", set()),
        ("old failed old", "old", "fails", "NEW", {1}),
        ("failed old tuned", "tuned", "fails", "NEW", {0}),
    ],
)
def test_state_check_stops_an_upgrade_but_no_rollback(
    pods: str, target: str, check: str, recreated_from: str, deleted: set[int]
) -> None:
    def readiness_error(_pod: Any, condition: str, _port: int) -> dict[str, Any]:
        if check == "unreachable":
            raise TimeoutError
        detail = {
            "fails": Upgrades.blocked_reason(Mock(differing_releases=lambda: "ab")),
            "waits": Upgrades.blocked_reason(
                Mock(differing_releases=str, _topology=Mock(listed="n"))
            ),
            "no quorum": "group 0 has no leader",
        }.get(check)
        return {"detail": detail} if detail and condition == "compared" else {}

    strategy, found, _ = roll(pods, target, readiness_error)
    assert (strategy, found) == (ROLLOUT[f"{recreated_from}_REVISION"], deleted)


FULL_DISK = {"detail": "no usable replica on n-0 for group 0", "stoppable": ["n-0"]}
TOO_SMALL = {"detail": "the cluster has 2 of 3 members needed for full replication"}


@pytest.mark.parametrize(
    ("pods", "errors", "deleted", "state"),
    [
        ("old old old", [{}] * 3, {2}, "replacing n-2"),
        ("old old old", [FULL_DISK] * 3, {0}, "replacing n-0, although no usable replica on n-0"),
        ("tuned old old", [FULL_DISK] * 3, set(), "waiting, because no usable replica on n-0"),
        ("tuned old old", [FULL_DISK, {}, {}], set(), "waiting, because no usable replica on n-0"),
        ("old old old", [{}, {"detail": "lagging"}, {}], set(), "waiting, because lagging"),
        ("old old old", [None] * 3, {2}, "replacing n-2, although no pod could be queried"),
        ("old old", [TOO_SMALL] * 2, {1}, "replacing n-1; with fewer than 3 replicas"),
    ],
)
def test_unsafe_stop_is_postponed_unless_the_pod_is_faulty(
    pods: str, errors: list[Any], deleted: set[int], state: str
) -> None:
    def readiness_error(queried: Any, condition: str, _port: int) -> Any:
        if (error := errors[queried["metadata"]["uid"]]) is None:
            raise TimeoutError
        return error if condition == "replicated" else {}

    _, found, last_state = roll(pods, "tuned", readiness_error)
    assert found == deleted
    assert last_state.startswith(state)


@pytest.mark.integration
def test_state_check_is_queried_with_a_client_certificate(tmp_path: Path) -> None:
    updated = {"status": {"podIP": "127.0.0.1"}, "spec": {"containers": [{"readinessProbe": {}}]}}
    settings = {"tls_auth_clients": "yes"}
    query = ROLLOUT["readiness_error"]
    spec = ClusterSpec(nodes=1, groups=1, port=0, memory=True, tls=True, settings=settings)
    with LocalCluster(spec) as cluster, patch.dict(query.__globals__, TLS_FILES=tmp_path):
        cluster.wait_until_ready()
        port = int(cluster.urls[0].rpartition(":")[2])
        with pytest.raises((ssl.SSLError, ConnectionError)):
            query(updated, "compared", port)
        assert cluster.certs is not None
        cert, key = cluster.certs.issue("rollout", node=True)
        cert.rename(tmp_path / "tls.crt")
        key.rename(tmp_path / "tls.key")
        assert query(updated, "compared", port) == {}


@pytest.mark.integration
def test_broken_link_is_found_at_the_connected_node() -> None:
    container = {"readinessProbe": {"httpGet": {"scheme": "HTTP"}}}
    connected = pod(2, "old") | {
        "status": {"podIP": "127.0.0.1"},
        "spec": {"containers": [container]},
    }
    with Cluster(3, memory=True) as cluster:
        port = int(cluster.nodes[2].http_url.rpartition(":")[2])
        verdict = partial(ROLLOUT["stop_verdict"], [connected], port)
        wait_until(lambda: verdict() == ({"n-2"}, ""), "a stop is permitted")
        cluster._relays.route({cluster._links[1, 2]: None, cluster._links[2, 1]: None})
        wait_until(lambda: "the link between" in verdict()[1], "the link is reported")
        assert not verdict()[0]
