"""Tests that the Prometheus and Grafana files are valid and refer only to existing metrics.

Grafana itself is not run. Instead, every dashboard query is sent to a real Prometheus server that
scrapes a local cluster and uses the rules of the monitoring profile.
"""

import contextlib
import itertools
import json
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
import yaml
from prometheus_client.parser import text_string_to_metric_families

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.deploy.monitoring import (
    DASHBOARD,
    DOCKER,
    GRAFANA,
    NODES,
    PROMETHEUS,
    call_api,
    expand_variables,
    prometheus,
)
from tests.support.programs import program
from tests.support.waiting import wait_until

COMPOSE = yaml.safe_load((DOCKER / "compose.yaml").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
TARGETS = [(panel["title"], target) for panel in PANELS for target in panel["targets"]]
RULES = yaml.safe_load((PROMETHEUS / "rules.yml").read_text())["groups"][0]["rules"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Start three nodes and send some requests to each."""
    settings = {"election_timeout": "2s"}  # elections on a busy machine would cause an alert
    with LocalCluster(ClusterSpec(3, 4, port=0, settings=settings)) as running:
        running.wait_until_ready()
        generate_traffic(running)
        yield running


def generate_traffic(cluster: LocalCluster) -> None:
    """Generate writes, hits and misses in every group through every node."""
    for i, url in itertools.product(range(20), cluster.urls):
        request = urllib.request.Request(f"{url}/v1/keys/{i}", data=b"value", method="PUT")
        urllib.request.urlopen(request, timeout=10).close()
        urllib.request.urlopen(f"{url}/v1/keys/{i}", timeout=10).close()
        with contextlib.suppress(urllib.error.HTTPError):
            urllib.request.urlopen(f"{url}/v1/keys/none-{i}", timeout=10)
    with redis.Redis.from_url(f"redis://{cluster.resp[0]}") as client:
        client.get("0")


@pytest.mark.e2e
def test_promtool_accepts_config_and_rules() -> None:
    promtool = program("promtool", "prometheus")
    for arguments in (
        ["check", "config", str(PROMETHEUS / "prometheus.yml")],
        ["test", "rules", str(PROMETHEUS / "rules_test.yml")],
    ):
        result = subprocess.run(
            [promtool, *arguments], capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_has_a_runbook_entry() -> None:
    page = (DOCKER.parent / "docs/operate/monitoring.md").read_text()
    documented = re.findall(r"^\| `(Raftcache\w+)` \| \w", page, re.MULTILINE)
    assert sorted(documented) == sorted(rule["alert"] for rule in RULES)


def test_every_alert_has_firing_and_non_firing_tests() -> None:
    tests = yaml.safe_load((PROMETHEUS / "rules_test.yml").read_text())["tests"]
    cases = [case for each in tests for case in each["alert_rule_test"]]
    alerts = {rule["alert"] for rule in RULES}
    assert {case["alertname"] for case in cases if case.get("exp_alerts")} == alerts
    assert {case["alertname"] for case in cases if not case.get("exp_alerts")} == alerts


def test_every_query_can_be_limited_to_one_cluster() -> None:
    name = r"\b(?:(?:raftcache|process)_\w+|up)\b"
    for rule in RULES:
        assert not re.search(name + r'(?!{job="raftcache")', rule["expr"]), rule["alert"]
        assert not re.search(r"by \((?!namespace, service)", rule["expr"]), rule["alert"]
    for title, target in TARGETS:
        assert not re.search(name + r'(?!{namespace=~"\$namespace", service)', target["expr"]), (
            title
        )


def test_dashboard_does_not_mix_up_equal_names_in_two_clusters() -> None:
    for title, target in TARGETS:
        for clause in re.findall(r"\b(?:by|on) \((.*?)\)", target["expr"]):
            labels = {*clause.split(", ")}
            if labels & {"instance", "group", "member"}:
                assert {"namespace", "service"} <= labels, title


def test_scrape_targets_match_compose_services() -> None:
    (job,) = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_text())["scrape_configs"]
    (targets,) = job["static_configs"]
    nodes = [name for name, service in COMPOSE["services"].items() if "profiles" not in service]
    assert targets["targets"] == [
        f"{node}:8000" for node in nodes if node not in ("extra", "bootstrap", "load")
    ]
    (dns_config,) = job["dns_sd_configs"]
    assert dns_config["names"] == COMPOSE["services"]["extra"]["networks"]["clients"]["aliases"]
    assert (dns_config["type"], dns_config["port"]) == ("A", 8000)


def test_monitoring_services_require_their_profile() -> None:
    for name in ("prometheus", "grafana"):
        assert COMPOSE["services"][name]["profiles"] == ["monitoring"]


def test_monitoring_mounts_exist_and_match_config_paths() -> None:
    mounts = {
        container_path: DOCKER / host_path
        for name in ("prometheus", "grafana")
        for host_path, container_path, *_ in (
            x.split(":") for x in COMPOSE["services"][name]["volumes"]
        )
        if host_path.startswith("./")
    }
    assert all(host_path.is_dir() for host_path in mounts.values())
    provider = GRAFANA / "provisioning" / "dashboards" / "raftcache.yaml"
    (found,) = yaml.safe_load(provider.read_text())["providers"]
    assert mounts[found["options"]["path"]] == GRAFANA / "dashboards"
    home = COMPOSE["services"]["grafana"]["environment"][
        "GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"
    ]
    assert mounts[str(Path(home).parent)].joinpath(Path(home).name).is_file()


def test_dashboard_works_with_any_prometheus_data_source() -> None:
    text = (GRAFANA / "provisioning" / "datasources" / "prometheus.yaml").read_text()
    (source,) = yaml.safe_load(text)["datasources"]
    variable = DASHBOARD["templating"]["list"][0]
    assert (variable["type"], variable["query"]) == ("datasource", source["type"])
    used = re.findall(r'"datasource": {"type": "\w+", "uid": "(.*?)"', json.dumps(DASHBOARD))
    assert {*used} == {"${" + variable["name"] + "}"} and len(used) > len(PANELS)
    assert source["url"] == "http://prometheus:9090"


def test_dashboard_layout_has_no_gaps_or_overlaps() -> None:
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(DASHBOARD["panels"])
    cells: set[tuple[int, int]] = set()
    for panel in DASHBOARD["panels"]:
        grid = panel["gridPos"]
        panel_cells = set(
            itertools.product(
                range(grid["x"], grid["x"] + grid["w"]), range(grid["y"], grid["y"] + grid["h"])
            )
        )
        assert not panel_cells & cells, panel["title"]
        cells |= panel_cells
    height = max(y for _, y in cells) + 1
    assert cells == set(itertools.product(range(24), range(height)))


@pytest.mark.integration
def test_dashboard_and_rules_use_only_exported_metrics(cluster: LocalCluster) -> None:
    with urllib.request.urlopen(f"{cluster.urls[0]}/metrics", timeout=10) as response:
        families = list(text_string_to_metric_families(response.read().decode()))
    exported = {sample.name for family in families for sample in family.samples}
    exported |= {family.name for family in families if family.type == "gauge"}
    exported |= {f"{family.name}_count" for family in families if family.type == "histogram"}
    queries = [target["expr"] for _, target in TARGETS] + [rule["expr"] for rule in RULES]
    used = {name for query in queries for name in re.findall(r"(?:raftcache|process)_\w+", query)}
    assert len(used) > 20
    assert used <= exported


@pytest.mark.e2e
def test_every_dashboard_query_returns_data(cluster: LocalCluster, tmp_path: Path) -> None:
    with prometheus(dict(zip(NODES, cluster.urls, strict=True)), tmp_path) as url:
        # rate() needs two scrapes, with traffic between them.
        scraped = "count_over_time(up[1m]) >= 2"
        wait_until(lambda: len(query(url, scraped)) == len(NODES), "all nodes are scraped twice")
        generate_traffic(cluster)
        for title, target in TARGETS:
            expression = expand_variables(target["expr"])
            if title == "Problems":  # a healthy cluster has none
                query(url, expression)
                continue
            wait_until(lambda x=expression: has_number(query(url, x)), f"{title}: {expression}")
            found = query(url, expression)
            legend_labels = set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]))
            assert all(legend_labels <= set(each["metric"]) for each in found), (title, found)
        (group,) = call_api(url, "rules")["groups"]
        assert {rule["name"] for rule in group["rules"]} == {rule["alert"] for rule in RULES}
        assert all(rule["health"] == "ok" for rule in group["rules"]), group
        # If leadership moves between the scrapes of two nodes, the group briefly appears
        # leaderless.
        wait_until(lambda: all_alerts_inactive(url), "every alert is inactive")
        variable = expand_variables(DASHBOARD["templating"]["list"][-1]["query"]["query"])
        selector = variable.removeprefix("label_values(").removesuffix(", instance)")
        assert {x["metric"]["instance"] for x in query(url, selector)} == set(NODES)


def has_number(samples: list[dict[str, Any]]) -> bool:
    """Return whether any sample is not NaN. Ratios are 0/0 on nodes that lead no group."""
    values = [float(each["value"][1]) for each in samples]
    return any(value == value for value in values)


def all_alerts_inactive(url: str) -> bool:
    """Ignore a lack of CPU or disk time, which the nodes rightly report on a busy machine."""
    return not query(url, 'ALERTS{code!~"starved|disk-slow"}')


def query(url: str, expression: str) -> list[dict[str, Any]]:
    """Evaluate an instant query and return its samples."""
    data = call_api(url, "query", query=expression)
    assert data["resultType"] == "vector", expression
    found: list[dict[str, Any]] = data["result"]
    return found
