"""Tests that the Helm chart renders valid Kubernetes objects whose pods form a cluster."""

import base64
import json
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftcache.config import Settings
from tests.support.deploy.pods import Objects, Pods, emulated_pods, only
from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge, program
from tests.support.waiting import wait_until

CHART = ROOT / "docker" / "chart"
KUBERNETES_VERSION = "1.34"
ALL_FEATURES = {
    "replicaCount": 4,
    "tls": {"enabled": True, "authClients": "yes"},
    "auth": {"usersSecret": "users"},
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
    "backup": {"enabled": True, "existingClaim": "backups", "envSecret": "storage"},
    "settings": {"groups": 2, "no_evict_prefixes": ["lock:", 'a"b'], "max_value_bytes": 1_000_000},
    "persistence": {"storageClass": "fast"},
    "service": {"annotations": {"a": "b"}},
    "imagePullSecrets": [{"name": "registry"}],
    "podAnnotations": {"a": "b"},
    "podLabels": {"a": "b"},
    "nodeSelector": {"a": "b"},
    "tolerations": [{"operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "priorityClassName": "high",
}
SINGLE_NODE = {"replicaCount": 1, "persistence": {"enabled": False}}


def helm(*arguments: str | Path, values: Any) -> subprocess.CompletedProcess[str]:
    command = [from_conda_forge("helm", "kubernetes-helm"), *arguments, "--values", "-"]
    command += ["--kube-version", KUBERNETES_VERSION, "--namespace", "shop"]
    return subprocess.run(
        command, input=json.dumps(values), capture_output=True, text=True, check=False
    )


def render(values: Any, release: str = "cache") -> Objects:
    result = helm("template", release, CHART, values=values)
    assert result.returncode == 0, result.stderr
    found = filter(None, yaml.safe_load_all(result.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in found}


def node_config(objects: Objects) -> dict[str, Any]:
    pod = only(objects, "StatefulSet")["spec"]["template"]
    return tomllib.loads(pod["metadata"]["annotations"]["raftcache/config"])


@pytest.fixture(scope="module")
def all_objects() -> Objects:
    return render(ALL_FEATURES)


@pytest.mark.e2e
def test_helm_lint_passes() -> None:
    result = helm("lint", "--strict", CHART, values=ALL_FEATURES)
    assert result.returncode == 0, result.stdout


@pytest.mark.e2e
def test_objects_match_kubernetes_schemas(all_objects: Objects) -> None:
    """The custom resources of the Prometheus Operator have no built-in schema."""
    validator = pytest.importorskip("kubernetes_validate")
    for each in (*all_objects.values(), only(render(SINGLE_NODE), "StatefulSet")):
        if each["kind"] not in ("ServiceMonitor", "PrometheusRule"):
            validator.validate(each, KUBERNETES_VERSION, strict=True)


@pytest.mark.e2e
def test_rules_are_limited_to_the_release(all_objects: Objects, tmp_path: Path) -> None:
    rules = only(all_objects, "PrometheusRule")["spec"]
    (service,) = (name for kind, name in all_objects if kind == "Service" and "headless" in name)
    selector = f'{{job="raftcache", namespace="shop", service="{service}"'
    for rule in rules["groups"][0]["rules"]:
        assert rule["expr"].count(selector) == rule["expr"].count("{") > 0
    (tmp_path / "rules.yml").write_text(json.dumps(rules))
    command = [program("promtool", "prometheus"), "check", "rules", str(tmp_path / "rules.yml")]
    subprocess.run(command, check=True, capture_output=True)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("failed", "succeeded_at", "fires"),
    [(1, None, True), (1, 100, True), (1, 300, False), (0, 100, False)],
)
def test_failed_backup_alerts_until_the_next_success(
    failed: int, succeeded_at: int | None, fires: bool, all_objects: Objects, tmp_path: Path
) -> None:
    rules = only(all_objects, "PrometheusRule")["spec"]
    name = only(all_objects, "CronJob")["metadata"]["name"]
    job = f'namespace="shop", job_name="{name}-1"'
    series = {
        f"kube_job_status_start_time{{{job}}}": 200,
        f'kube_job_failed{{{job}, condition="true"}}': failed,
        f'kube_cronjob_status_last_successful_time{{namespace="shop", cronjob="{name}"}}': (
            succeeded_at or "_"
        ),
    }
    query = {
        "expr": 'count(ALERTS{alertname="RaftcacheBackupFailed"}) or vector(0)',
        "eval_time": "1m",
        "exp_samples": [{"labels": "{}", "value": int(fires)}],
    }
    test = {
        "input_series": [{"series": x, "values": f"{y} {y}"} for x, y in series.items()],
        "promql_expr_test": [query],
    }
    (tmp_path / "rules.yml").write_text(json.dumps(rules))
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": [test]}))
    command = [program("promtool", "prometheus"), "test", "rules", tmp_path / "test.yml"]
    assert_success(subprocess.run(command, capture_output=True, text=True, check=False))


@pytest.mark.e2e
@pytest.mark.parametrize(("deadline_s", "expected_s"), [(None, 82_800), (2_000_000, 2_000_000)])
def test_backup_has_a_deadline_and_an_identity(deadline_s: int | None, expected_s: int) -> None:
    backup = {"enabled": True, "url": "s3://a", "serviceAccountName": "uploader"}
    cron_job = only(render({"backup": backup | {"activeDeadlineSeconds": deadline_s}}), "CronJob")
    job = cron_job["spec"]["jobTemplate"]["spec"]
    assert job["activeDeadlineSeconds"] == expected_s
    assert job["template"]["spec"]["serviceAccountName"] == "uploader"


@pytest.mark.e2e
def test_hung_pod_is_killed_soon_whatever_its_size() -> None:
    nodes = only(render({"resources": {"limits": {"memory": "16Gi"}}}), "StatefulSet")
    (container,) = nodes["spec"]["template"]["spec"]["containers"]
    for probe in "startupProbe", "livenessProbe":
        assert container[probe]["terminationGracePeriodSeconds"] == 10


@pytest.mark.e2e
def test_selectors_match_node_pods_but_not_jobs(all_objects: Objects) -> None:
    nodes = only(all_objects, "StatefulSet")["spec"]
    pod = nodes["template"]
    job = only(all_objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]
    services = [each for each in all_objects.values() if each["kind"] == "Service"]
    spread = {
        x["topologyKey"]: x["labelSelector"] for x in pod["spec"]["topologySpreadConstraints"]
    }
    ((apart,),) = pod["spec"]["affinity"]["podAntiAffinity"].values()
    for selector in (
        apart["podAffinityTerm"]["labelSelector"]["matchLabels"],
        *(service["spec"]["selector"] for service in services),
        only(all_objects, "PodDisruptionBudget")["spec"]["selector"]["matchLabels"],
        spread["topology.kubernetes.io/zone"]["matchLabels"],
    ):
        assert selector.items() <= pod["metadata"]["labels"].items()
        for other in (job, only(all_objects, "Deployment")["spec"]["template"]):
            assert not selector.items() <= other["metadata"]["labels"].items()
    headless = all_objects["Service", nodes["serviceName"]]
    assert (headless["spec"]["clusterIP"], nodes["podManagementPolicy"]) == ("None", "Parallel")
    assert headless["spec"]["publishNotReadyAddresses"]
    scraped = only(all_objects, "ServiceMonitor")["spec"]["selector"]["matchLabels"].items()
    assert [x for x in services if scraped <= x["metadata"]["labels"].items()] == [headless]
    grace_s = sum(Settings.model_fields[f"{x}_grace"].default for x in ("recovery", "shutdown"))
    assert pod["spec"]["terminationGracePeriodSeconds"] > grace_s + 5


@pytest.mark.e2e
def test_settings_change_restarts_pods_but_scaling_does_not() -> None:
    def pod(values: Any) -> Any:
        return only(render(values), "StatefulSet")["spec"]["template"]

    assert pod({"replicaCount": 5}) == pod({}) != pod({"settings": {"policy": "s3fifo"}})


def node_container(objects: Objects) -> Any:
    (container,) = only(objects, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    return container


def max_memory_source(objects: Objects) -> Any:
    variables = {each["name"]: each for each in node_container(objects)["env"]}
    return variables.get("RAFTCACHE_MAX_MEMORY", {}).get("valueFrom")


@pytest.mark.e2e
def test_default_node_takes_its_limit_of_1_gb() -> None:
    objects = render({})
    assert node_container(objects)["resources"] == {
        "limits": {"memory": "1Gi"},
        "requests": {"memory": "1Gi", "cpu": "250m"},
    }
    assert max_memory_source(objects) == {"resourceFieldRef": {"resource": "limits.memory"}}
    assert "max_memory" not in node_config(objects)


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("limit", "size", "cpu", "disk"),
    [
        ("256Mi", 2**28, "250m", "1Gi"),
        ("512Mi", 2**29, "250m", "2Gi"),
        ("1.5Gi", 3 * 2**29, "375m", "6Gi"),
        ("1610612736000m", 3 * 2**29, "375m", "6Gi"),
        ("512M", 512 * 10**6, "250m", "2Gi"),
        ("2G", 2 * 10**9, "465m", "8Gi"),
        ("3e9", 3 * 10**9, "698m", "12Gi"),
        (2**33, 2**33, "1000m", "32Gi"),
        ("1Ti", 2**40, "1000m", "4096Gi"),
    ],
)
def test_resources_follow_the_memory_limit(limit: Any, size: int, cpu: str, disk: str) -> None:
    objects = render({"resources": {"limits": {"memory": limit}}})
    assert node_container(objects)["resources"] == {
        "limits": {"memory": limit},
        "requests": {"memory": limit, "cpu": cpu},
    }
    spec = only(objects, "StatefulSet")["spec"]
    assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == disk
    node = Settings(**node_config(objects), node="cache-raftcache-0", max_memory=size)
    needed_s = node.recovery_grace + node.shutdown_grace + 5
    assert needed_s < spec["template"]["spec"]["terminationGracePeriodSeconds"] < 4 * needed_s


@pytest.mark.e2e
def test_node_without_a_limit_takes_its_request() -> None:
    objects = render({"resources": {"limits": {"memory": None}, "requests": {"memory": "4Gi"}}})
    assert node_container(objects)["resources"] == {
        "limits": {},
        "requests": {"memory": "4Gi", "cpu": "1000m"},
    }
    assert max_memory_source(objects) == {"resourceFieldRef": {"resource": "requests.memory"}}


@pytest.mark.e2e
@pytest.mark.parametrize("size", ["32mb", "1 GiB", 2**30])
def test_max_memory_within_the_limit_is_kept(size: Any) -> None:
    objects = render({"settings": {"max_memory": size}})
    assert node_config(objects)["max_memory"] == str(size)
    assert max_memory_source(objects) is None


@pytest.mark.e2e
def test_explicit_resources_and_affinity_replace_the_defaults() -> None:
    limits = {"limits": {"cpu": "100m", "memory": "1Gi"}}
    affinity = {"podAntiAffinity": {}}
    objects = render({"resources": limits, "affinity": affinity})
    pod = only(objects, "StatefulSet")["spec"]["template"]["spec"]
    assert pod["containers"][0]["resources"] == limits | {"requests": {"memory": "1Gi"}}
    assert pod["affinity"] == affinity


@pytest.mark.e2e
def test_settings_do_not_change_jobs(all_objects: Objects) -> None:
    changed = render(ALL_FEATURES | {"settings": {"policy": "s3fifo"}})
    assert all(only(changed, kind) == only(all_objects, kind) for kind in ("Job", "CronJob"))


@pytest.mark.e2e
def test_releases_own_nothing_that_pods_mount(all_objects: Objects) -> None:
    mountable = [x for x in all_objects.values() if x["kind"] in ("ConfigMap", "Secret")]
    hooks = [x["metadata"].get("annotations", {}).get("helm.sh/hook") for x in mountable]
    assert hooks == ["pre-install,pre-upgrade"] * 2


@pytest.mark.e2e
def test_bootstrap_job_runs_only_at_installation() -> None:
    assert "annotations" not in only(render({}), "Job")["metadata"], (
        "the bootstrap job must not be a hook"
    )
    upgrade = helm("template", "--is-upgrade", CHART, values={})
    assert "kind: StatefulSet" in upgrade.stdout and "kind: Job" not in upgrade.stdout


@pytest.mark.e2e
def test_fixed_membership_lists_all_pods_and_needs_no_job() -> None:
    objects = render({"replicaCount": 5, "settings": {"fixed_membership": True}})
    assert "Job" not in {kind for kind, _ in objects}
    assert len(node_config(objects)["members"]) == 5


@pytest.mark.e2e
def test_existing_secrets_suppress_generated_secrets() -> None:
    existing_secrets = {
        "auth": {"existingSecret": "a"},
        "tls": {"enabled": True, "existingSecret": "b"},
    }
    objects = render(existing_secrets)
    assert "Secret" not in {kind for kind, _ in objects}
    (volume,) = only(objects, "StatefulSet")["spec"]["template"]["spec"]["volumes"]
    assert [x["secret"]["name"] for x in volume["projected"]["sources"][1:]] == ["a", "b"]


@pytest.mark.e2e
def test_longest_release_name_yields_valid_names() -> None:
    objects = render({"backup": {"enabled": True, "url": "s3://a"}} | SINGLE_NODE, "r" * 53)
    assert all(len(name) <= (63 if kind == "Service" else 52) for kind, name in objects)
    config = node_config(objects)
    assert Settings(**config, node=config["members"][0]["id"]).memory


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 5}, "replicas"),
        ({"settings": {"password": "x"}}, "settings.password is managed by the chart"),
        ({"settings": {"http_bind": "[::]:8000"}}, "pods listen on all their IPv4 and IPv6"),
        ({"settings": {"max_memory": "1025mb"}}, "set only resources.limits.memory"),
        ({"resources": {"limits": {"memory": "256M"}}}, "at least 256Mi"),
        ({"resources": {"limits": {"memory": "2gb"}}}, "use a unit such as Mi or Gi"),
        ({"resources": None}, "set resources.limits.memory"),
        ({"podLabels": {"app.kubernetes.io/name": "x"}}, "remove it from podLabels"),
        ({"tls": {"authClients": "yes"}}, "requires tls.enabled=true"),
        ({"backup": {"enabled": True}}, "exactly one of backup.url and backup.existingClaim"),
    ],
)
def test_invalid_values_are_rejected(values: Any, message: str) -> None:
    result = helm("template", CHART, values=values)
    assert result.returncode != 0
    assert message in result.stderr


def assert_success(result: subprocess.CompletedProcess[str]) -> str:
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def members(pods: Pods) -> list[str]:
    status = assert_success(pods.exec(0, "raftcache", "status", "--wait", "60", "--json"))
    return sorted(json.loads(status)["nodes"])


@pytest.mark.e2e
def test_pods_form_cluster_with_tls_acls_probes_and_backups(
    all_objects: Objects, tmp_path: Path
) -> None:
    users = {"data": {"users.acl": base64.b64encode(b"user ann on >sesame ~a* +get\n")}}
    with emulated_pods(all_objects | {("Secret", "users"): users}, tmp_path) as pods:
        (container,) = pods.template["spec"]["containers"]
        liveness_probe, readiness_probe = (
            container[f"{x}nessProbe"]["exec"]["command"] for x in ("live", "readi")
        )
        pods.start(0)
        wait_until(lambda: pods.exec(0, *liveness_probe).returncode == 0, "the first pod is alive")
        waiting = pods.exec(0, *readiness_probe)
        assert (waiting.returncode, "unreachable" in waiting.stdout) == (1, True)
        pods.start(1, 2, 3)
        assert_success(pods.job(only(all_objects, "Job")["spec"]["template"]))
        wait_until(
            lambda: pods.exec(3, *readiness_probe).returncode == 0, "the fourth pod has joined"
        )
        assert members(pods) == [f"cache-raftcache-{number}" for number in range(4)]
        assert_success(pods.exec(3, "raftcache", "set", "a", "b"))
        as_ann = ["env", "RAFTCACHE_PASSWORD=sesame", "RAFTCACHE_USER=ann", "raftcache"]
        service = ["--url", "https://cache-raftcache.shop:8000"]
        assert assert_success(pods.exec(1, *as_ann, "get", "a", *service)).strip() == "b"
        job = only(all_objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]
        assert_success(pods.job(job))
        assert len([*(tmp_path / "job" / "backups").glob("cache-raftcache-2*Z.backup")]) == 1


@pytest.mark.nightly
@pytest.mark.parametrize("persistence", [True, False])
def test_scale_from_one_pod_to_three(persistence: bool, tmp_path: Path) -> None:
    """New pods start immediately. The first pod then restarts with the updated ``members``."""
    values = {"persistence": {"enabled": persistence}}
    single_node = render(values | {"replicaCount": 1})
    with emulated_pods(single_node, tmp_path) as pods:
        pods.start(0)
        assert_success(pods.job(only(single_node, "Job")["spec"]["template"]))
        members(pods)
        assert_success(pods.exec(0, "raftcache", "set", "a", "b"))
        pods.objects = render(values) | {x: single_node[x] for x in single_node if x[0] == "Secret"}
        pods.start(1, 2)
        wait_until(lambda: len(members(pods)) == 3, "the new pods have joined")
        pods.kill(0)
        pods.start(0)
        assert len(members(pods)) == 3
        assert assert_success(pods.exec(2, "raftcache", "get", "a")).strip() == "b"
