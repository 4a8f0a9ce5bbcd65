"""Tests for the Prometheus metrics."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from raftcache.cluster.messages import MoveStatus
from raftcache.cluster.status_schema import ClusterStatus, GroupStatus, MemberStatus
from raftcache.runtime.counters import SECONDS, GroupMetrics, Histogram
from raftcache.server.metrics import Metrics


def group_status(identifier: int, leader: str | None) -> GroupStatus:
    return GroupStatus(
        id=identifier,
        replicas=("n1", "n2"),
        leader=leader,
        role="follower",
        term=7,
        last_index=30,
        commit_index=20,
        applied_index=10,
        disk_writable=True,
        lag=5,
        slots=8192,
        policy="cache-lru",
        entries=3,
        expiring=2,
        databases=((0, 10, 2),),
        bytes=300,
        budget_bytes=1000,
        limit_bytes=1000,
        hits=11,
        misses=12,
        evictions=13,
        evictions_early=4,
        expirations=14,
    )


def cluster_status() -> ClusterStatus:
    return ClusterStatus(
        cluster="c",
        node="n1",
        version="0.1.0",
        ready=True,
        not_ready_reason=None,
        members=(
            MemberStatus(id="n1", http="", peer="", connected=True, self=True),
            MemberStatus(id="n2", http="", peer="", connected=False, self=False),
        ),
        groups=(group_status(0, "n1"), group_status(1, None)),
        slot_ranges=((0, 8191, 0), (8192, 16383, 1)),
    )


def scrape(metrics: Metrics) -> dict[str, Metric]:
    body, content_type = metrics.render()
    assert content_type.startswith("text/plain")
    return {family.name: family for family in text_string_to_metric_families(body.decode())}


def value(families: dict[str, Metric], sample: str, **labels: str) -> float:
    found = [
        each.value
        for family in families.values()
        for each in family.samples
        if each.name == sample and each.labels == labels
    ]
    assert len(found) == 1, (sample, labels, found)
    return found[0]


def test_group_state_is_read_at_scrape_time() -> None:
    families = scrape(Metrics(cluster_status, {}))
    assert value(families, "raftcache_group_term", group="0") == 7
    assert value(families, "raftcache_group_lag_entries", group="1") == 5
    assert value(families, "raftcache_group_disk_writable", group="1") == 1
    assert value(families, "raftcache_group_hits_total", group="0") == 11
    assert value(families, "raftcache_group_leader", group="0", leader="n1") == 1
    assert value(families, "raftcache_group_eviction_info", group="0", policy="cache-lru") == 1
    assert value(families, "raftcache_group_is_leader", group="0") == 1
    assert value(families, "raftcache_group_is_leader", group="1") == 0
    assert value(families, "raftcache_member_connected", member="n2") == 0


def test_cluster_membership_and_rebalance_metrics() -> None:
    names = "members version moves_remaining move_remaining_bytes move_remaining_seconds"

    def values_for(status: ClusterStatus) -> list[float]:
        families = scrape(Metrics(lambda: status, {}))
        return [value(families, f"raftcache_cluster_{name}") for name in names.split()]

    stable = replace(cluster_status(), cluster_version=5)
    move = MoveStatus(1, "n1", "n2", None, 60, 170, 3, 4, 8.5, 450)
    assert values_for(stable) == [2, 5, 0, 0, 0]
    assert values_for(replace(stable, move=move)) == [2, 5, 3, 450, 8.5]


def test_failures_exclude_what_the_client_causes() -> None:
    metrics = Metrics(cluster_status, {})
    http = metrics.front_end("http")
    for code in 200, 404, 409, 412, 499, 501, 503, 504, 507:
        http.observe("put", code, 0.0)
    http.observe("ready", 503, 0.0)
    for code in "ERR", "WRONGTYPE", "MOVED", "CLUSTERDOWN", "MISCONF", "OOM", "UNCERTAIN":
        metrics.resp.record_error(f"-{code} text".encode())
    families = scrape(metrics)
    assert value(families, "raftcache_failed_requests_total", protocol="http") == 3
    assert value(families, "raftcache_failed_requests_total", protocol="resp") == 4
    assert metrics.traffic_summary().failures == 7


def test_leader_metric_is_absent_without_leader() -> None:
    leaders = scrape(Metrics(cluster_status, {}))["raftcache_group_leader"].samples
    assert [sample.labels["group"] for sample in leaders] == ["0"]


def test_group_counters_and_histograms_are_exported() -> None:
    counts = GroupMetrics()
    counts.applied = 5
    counts.unknown = 1
    counts.elections = 2
    counts.batch_operations.observe(100)
    counts.commit_seconds.observe(0.002)
    families = scrape(Metrics(cluster_status, {3: counts}))
    outcome = "raftcache_group_proposed_operations_total"
    assert value(families, outcome, group="3", outcome="applied") == 5
    assert value(families, outcome, group="3", outcome="unknown") == 1
    assert value(families, "raftcache_group_elections_total", group="3") == 2
    assert value(families, "raftcache_group_batch_operations_sum", group="3") == 100
    assert (
        value(families, "raftcache_group_commit_duration_seconds_bucket", group="3", le="0.0025")
        == 1
    )
    assert (
        value(families, "raftcache_group_commit_duration_seconds_bucket", group="3", le="0.001")
        == 0
    )


def test_requests_are_counted_by_operation_and_code() -> None:
    metrics = Metrics(cluster_status, {})
    http = metrics.front_end("http")
    for code in (200, 200, 404):
        http.observe("get", code, 0.003)
    families = scrape(metrics)
    labels = {"protocol": "http", "operation": "get"}
    assert value(families, "raftcache_requests_total", code="200", **labels) == 2
    assert value(families, "raftcache_requests_total", code="404", **labels) == 1
    assert value(families, "raftcache_request_duration_seconds_count", **labels) == 3
    assert value(families, "raftcache_request_duration_seconds_sum", **labels) == pytest.approx(
        0.009
    )


def test_resp_commands_connections_and_errors_are_exported() -> None:
    metrics = Metrics(cluster_status, {})
    resp = metrics.resp
    resp.observe("get", 0.0002, 16)
    resp.observe("get", 0.3)
    resp.record_error(b"-CLUSTERDOWN No leader accepted the command\r\n")
    resp.accepted = 3
    resp.rejected = 1
    resp.connections = {"a": None, "b": None}
    families = scrape(metrics)
    assert value(families, "raftcache_resp_command_duration_seconds_count", command="get") == 17
    bucket = "raftcache_resp_command_duration_seconds_bucket"
    assert value(families, bucket, command="get", le="0.00025") == 16
    assert value(families, "raftcache_resp_errors_total", error="CLUSTERDOWN") == 1
    assert value(families, "raftcache_resp_connections") == 2
    assert value(families, "raftcache_resp_accepted_connections_total") == 3
    assert value(families, "raftcache_resp_rejected_connections_total") == 1


def test_process_metrics_are_exported() -> None:
    families = scrape(Metrics(cluster_status, {}))
    assert value(families, "process_resident_memory_bytes") > 1_000_000


def test_nodes_in_one_process_have_separate_registries() -> None:
    first, second = Metrics(cluster_status, {}), Metrics(cluster_status, {})
    first.front_end("http").observe("get", 200, 0.001)
    assert scrape(second)["raftcache_requests"].samples == []


def test_every_metric_has_help_text_and_conventional_name() -> None:
    metrics = Metrics(cluster_status, {0: GroupMetrics()})
    metrics.front_end("http").observe("get", 200, 0.001)
    for name, family in scrape(metrics).items():
        assert family.documentation, name
        assert name.startswith(("raftcache_", "process_", "python_")), name
        assert not name.endswith(("_ms", "_kb", "_count", "_bucket")), name


@given(st.lists(st.tuples(st.floats(0, 10), st.integers(1, 5))))
def test_histogram_buckets_are_cumulative(values: list[tuple[float, int]]) -> None:
    histogram = Histogram(SECONDS)
    for seconds, count in values:
        histogram.observe(seconds, count)
    assert histogram.count == sum(count for _, count in values)
    assert histogram.total == pytest.approx(sum(v * count for v, count in values))
    for bound, (_, below) in zip(SECONDS, histogram.buckets(), strict=False):
        assert below == sum(count for v, count in values if v <= bound)


def test_histogram_bounds_have_no_rounding_noise() -> None:
    assert [bound for bound, _ in Histogram(SECONDS).buckets()][:4] == [
        "0.0001",
        "0.00025",
        "0.0005",
        "0.001",
    ]


def test_recache_requests_are_counted_by_outcome() -> None:
    metrics = Metrics(cluster_status, {})
    metrics.front_end("http").recaches["rejected"] += 1
    families = scrape(metrics)
    assert value(families, "raftcache_recache_requests_total", outcome="rejected") == 1
    assert value(families, "raftcache_recache_requests_total", outcome="stored") == 0
