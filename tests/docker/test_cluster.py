"""Tests of a containerized cluster: its layout, hardening, and consistency under faults."""

import json
import sys
import time
from pathlib import Path

import pytest
import redis

from raftcache.cluster.slots import SlotMap
from raftcache.tools.ca import CaDirectory
from tests.support.deploy.compose import GROUPS, NODES, ComposeCluster
from tests.support.deploy.workload import BackgroundLoad, check_history
from tests.support.docs.pages import blocks
from tests.support.programs import program
from tests.support.waiting import wait_until

FAULT_S = 3.0
MIB = 1024 * 1024


@pytest.mark.e2e
def test_five_nodes_host_four_groups_with_three_replicas(cluster: ComposeCluster) -> None:
    for node in NODES:
        assert cluster.inspect(node)["State"]["Health"]["Status"] == "healthy"
        status = cluster.status(node)
        assert [member["id"] for member in status["members"]] == list(NODES)
        assert all(member["connected"] for member in status["members"])
    replicas = {
        group["id"]: group["replicas"] for node in NODES for group in cluster.status(node)["groups"]
    }
    assert sorted(replicas) == list(range(GROUPS))
    assert all(len(nodes) == 3 for nodes in replicas.values())
    report = json.loads(cluster.exec("n4", "raftcache", "status", "--wait", "30", "--json"))
    assert [node for node, view in report["nodes"].items() if view["ready"]] == list(NODES)


@pytest.mark.e2e
def test_every_node_publishes_http_and_resp(cluster: ComposeCluster) -> None:
    for node in NODES:
        client = redis.Redis(port=cluster.resp_port(node), decode_responses=True)
        assert client.set(f"from-{node}", node)
        for other in NODES:
            assert cluster.get(other, f"/v1/keys/from-{node}") == (200, node.encode())


@pytest.mark.e2e
def test_dashboard_links_work_on_the_host(cluster: ComposeCluster) -> None:
    """Like a browser, curl resolves names that end in ``.localhost`` by itself."""
    curl = program("curl", "curl")
    for node in json.loads(cluster.get("n1", "/v1/cluster/overview")[1])["nodes"]:
        result = cluster.engine.run([curl, "--noproxy", "*", f"{node['url']}/v1/cluster"])
        assert json.loads(result.stdout)["node"] == node["id"]


@pytest.mark.e2e
def test_container_runs_with_least_privilege(cluster: ComposeCluster) -> None:
    host = cluster.inspect("n1")["HostConfig"]
    assert host["ReadonlyRootfs"]
    assert host["Init"]
    status = dict(
        line.split(":", 1) for line in cluster.exec("n1", "cat", "/proc/self/status").splitlines()
    )
    assert status["Uid"].split() == ["10001"] * 4
    assert int(status["CapEff"], 16) == int(status["CapBnd"], 16) == 0
    assert int(status["NoNewPrivs"]) == 1
    init_command = cluster.exec("n1", "cat", "/proc/1/cmdline").split("\0")
    assert "init" in init_command[0]
    denied = cluster.engine.run(["docker", "exec", cluster.container("n1"), "touch", "/tmp/x"])
    assert "Read-only file system" in denied.stderr


@pytest.mark.e2e
def test_image_is_small_and_excludes_development_packages(cluster: ComposeCluster) -> None:
    def size(image: str) -> int:
        return int(json.loads(cluster.engine.docker("image", "inspect", image))[0]["Size"])

    image = cluster.environment["RAFTCACHE_IMAGE"]
    base = cluster.environment["RAFTCACHE_BASE"]
    assert size(image) - size(base) < 80 * MIB
    run = ["docker", "run", "--rm", "--network", "none", "--entrypoint", "python3", image]
    for module in ("pip", "setuptools", "jepsen_like"):
        code = f"import importlib.util as u; raise SystemExit(u.find_spec('{module}') is not None)"
        assert cluster.engine.run([*run, "-c", code]).returncode == 0, module


@pytest.mark.e2e
def test_image_includes_c_extension(cluster: ComposeCluster) -> None:
    assert "raftcache" in cluster.exec("n1", "raftcache", "--version")  # fails without it


@pytest.mark.nightly
def test_health_check_passes_with_client_certificates_required(
    cluster: ComposeCluster, tmp_path: Path
) -> None:
    certs = CaDirectory(tmp_path)
    certs.init()
    certs.issue("a", node=True)[1].chmod(0o644)
    tmp_path.chmod(0o755)
    settings = {"NODE": "a", "MEMBERS": "a=a:7000/a:8000", "SECRET": "s" * 16, "PASSWORD": "p"}
    settings |= {"FIXED_MEMBERSHIP": "true"}
    settings |= {"TLS_CERT_FILE": "/tls/a.crt", "TLS_KEY_FILE": "/tls/a.key"}
    settings |= {"TLS_CA_FILE": "/tls/ca.crt", "TLS_AUTH_CLIENTS": "yes"}
    docker = cluster.engine.docker
    image = cluster.environment["RAFTCACHE_IMAGE"]
    flags = [f"--env=RAFTCACHE_{name}={value}" for name, value in settings.items()]
    node = docker("run", "--detach", "--network=none", f"--volume={tmp_path}:/tls", *flags, image)
    try:
        status = ["inspect", "--format={{.State.Health.Status}}", node]
        wait_until(lambda: docker(*status) == "healthy", "the node is healthy")
        docker("exec", node, "raftcache", "set", "a", "b")
    finally:
        docker("rm", "--force", "--volumes", node)


@pytest.mark.e2e
def test_history_is_linearizable_when_node_is_killed(cluster: ComposeCluster) -> None:
    with BackgroundLoad(cluster) as load:
        time.sleep(1)
        cluster.engine.docker("kill", "--signal", "KILL", cluster.container("n2"))
        wait_until_available(cluster, "n1", "n3", "n4", "n5")
        time.sleep(FAULT_S)
        assert cluster.get("n2", "/healthz", 2.0)[0] == 0
        cluster.compose("up", "--detach", "--wait", "n2")
        wait_until_available(cluster, *NODES)
    check_history(load)


@pytest.mark.e2e
def test_history_is_linearizable_when_node_is_partitioned(cluster: ComposeCluster) -> None:
    network = f"{cluster.project}_peers"
    node = cluster.container("n3")
    others = [each for each in NODES if each != "n3"]
    key = f"%7B{key_led_by(cluster, 'n3')}%7D-cut"
    assert cluster.put("n3", key, "old") == 201
    with BackgroundLoad(cluster) as load:
        time.sleep(1)
        cluster.engine.docker("network", "disconnect", network, node)
        wait_until_available(cluster, *others)
        assert cluster.put("n1", key, "new") == 200
        # Clients can still reach n3, but it must not serve stale values.
        assert cluster.get("n3", f"/v1/keys/{key}?timeout=2s")[0] == 503
        assert cluster.put("n3", f"{key}?timeout=2s", "lost") in (503, 504)
        time.sleep(FAULT_S)
        wait_until(lambda: health(cluster, "n3") == "unhealthy", "n3 is reported unhealthy")
        cluster.engine.docker("network", "connect", "--alias", "n3.peers", network, node)
        wait_until_available(cluster, *NODES)
        wait_until(lambda: health(cluster, "n3") == "healthy", "n3 is healthy again")
        assert cluster.get("n3", f"/v1/keys/{key}") == (200, b"new")
    check_history(load)


@pytest.mark.e2e
def test_data_survives_container_removal(cluster: ComposeCluster) -> None:
    assert cluster.put("n1", "kept", "on the volumes") in (200, 201)
    # Kill and remove all containers at once. The volumes remain.
    cluster.compose("down", "--timeout", "0")
    cluster.compose("up", "--detach", "--wait")
    for node in NODES:
        assert cluster.get(node, "/v1/keys/kept") == (200, b"on the volumes")


@pytest.mark.e2e
def test_restart_does_not_repeat_bootstrap(cluster: ComposeCluster) -> None:
    before = cluster.compose("logs", "bootstrap")
    cluster.compose("restart", "--no-deps", "bootstrap")
    cluster.compose("up", "--detach", "--wait")
    assert cluster.inspect("bootstrap")["State"]["ExitCode"] == 0
    assert cluster.compose("logs", "bootstrap") == before


def health(cluster: ComposeCluster, node: str) -> str:
    """Return the Docker health status of ``node``."""
    return str(cluster.inspect(node)["State"]["Health"]["Status"])


def key_in_group(group: int) -> str:
    """Return a key that maps to ``group`` with the Compose file's group count."""
    slots = SlotMap(GROUPS)
    return next(key for key in map(str, range(10_000)) if slots.group_of(key.encode()) == group)


def key_led_by(cluster: ComposeCluster, node: str) -> str:
    """Return a key in a group that ``node`` leads, transferring leadership to it if necessary."""
    groups = cluster.status(node)["groups"]
    for group in groups:
        if group["leader"] == node:
            return key_in_group(group["id"])
    group = groups[0]
    path = f"/v1/cluster/groups/{group['id']}/transfer?to={node}"
    assert cluster.request("POST", group["leader"], path)[0] == 204
    wait_until(lambda: cluster.leader_of(group["id"], node) == node, f"{node} leads a group")
    return key_in_group(group["id"])


def wait_until_available(cluster: ComposeCluster, *nodes: str) -> None:
    """Wait until a write and a read succeed for every group through each of ``nodes``."""
    for node in nodes:
        for group in range(GROUPS):
            path = f"/v1/keys/%7B{key_in_group(group)}%7D-{node}?timeout=2s"
            wait_until(
                lambda n=node, p=path: cluster.request("PUT", n, p, "x")[0] in (200, 201),
                f"{node} writes keys of group {group}",
            )
            wait_until(
                lambda n=node, p=path: cluster.get(n, p) == (200, b"x"),
                f"{node} reads keys of group {group}",
            )


@pytest.mark.e2e
def test_testcontainers_example_starts_the_image(cluster: ComposeCluster) -> None:
    [block] = blocks("docs/develop/testing.md", "py")
    # The temporary engine has neither a default network nor the Testcontainers reaper image.
    replacement = f'("{cluster.project}").with_kwargs(network="{cluster.project}_clients")'
    result = cluster.engine.run(
        [sys.executable, "-c", block.text.replace('("raftcache")', replacement)],
        extra_env={"TESTCONTAINERS_RYUK_DISABLED": "true"},
    )
    assert result.returncode == 0, result.stderr
