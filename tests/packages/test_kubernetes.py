"""Tests that run the commands of docs/operate/containers.md on a real cluster and image."""

import contextlib
import json
import secrets
import sys
import threading
import time
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.deploy.compose import ensure_base_image, pip_settings
from tests.support.deploy.docker_engine import engine
from tests.support.deploy.kubernetes import PAUSE, Kubernetes, kubernetes
from tests.support.docs.pages import ShellExample, match_output, shell_examples, shell_lines
from tests.support.paths import ROOT
from tests.support.programs import program

pytestmark = pytest.mark.nightly

PAGE = "docs/operate/containers.md"
BUILD, PUSH, INSTALL, SET_GREETING = (x.line for x in shell_examples(PAGE, "Install the chart"))
SCALE = shell_examples(PAGE, "Scale the cluster")
UPGRADE = "helm upgrade raftcache docker/chart --reuse-values"
NODES = "app.kubernetes.io/instance=raftcache,app.kubernetes.io/component=node"
RETRY = "--retry 5 --retry-delay 1 --retry-all-errors"
WRITTEN = {"200", "201", "204"}


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> Iterator[Kubernetes]:
    """Start Kubernetes with the image preloaded, so that no registry is needed."""
    assert pytestconfig.cache is not None
    directory = tmp_path_factory.mktemp("kubernetes")
    cache = pytestconfig.cache.mkdir("docker")
    image = PUSH.split()[-1]
    with engine(cache) as docker:
        arguments = pip_settings() | {"BASE": ensure_base_image(docker, cache)}
        build_args = [f"--build-arg={name}={value}" for name, value in arguments.items()]
        result = docker.run(
            [*BUILD.split(), "--network=host", *build_args], directory=ROOT, timeout_s=900
        )
        assert result.returncode == 0, result.stdout + result.stderr
        container = docker.docker("create", "--network=none", "--entrypoint=sleep", image, "inf")
        docker.docker("commit", container, PAUSE)
        docker.docker("save", "--output", str(directory / "images.tar"), image, PAUSE)
        docker.docker("rm", "--volumes", container)
        docker.docker("rmi", PAUSE, image)
    with kubernetes(directory) as running:
        running.output(
            "kubectl label namespace default pod-security.kubernetes.io/enforce=restricted"
        )
        yield running


class Release:
    """The guide's release, and its clients, which know only the address of the Service."""

    def __init__(self, cluster: Kubernetes) -> None:
        program("curl", "curl")
        self.cluster = cluster
        self.url = f"http://{cluster.get('service raftcache')['spec']['clusterIP']}:8000"
        self.password = b64decode(cluster.get("secret raftcache")["data"]["password"]).decode()

    def follow(self, examples: Sequence[ShellExample], values: str = "") -> None:
        """Run commands of the guide, and add ``values`` to Helm's."""
        assert examples
        for example in examples:
            extra = f" --set {values}" if values and example.line.startswith("helm") else ""
            match_output(example.output, self.cluster.output(example.line + extra))

    def pods(self) -> dict[int, Any]:
        """Return the node pods that are not terminating, by ordinal."""
        pods = self.cluster.get(f"pods --selector {NODES}")["items"]
        present = (x for x in pods if "deletionTimestamp" not in x["metadata"])
        return {int(x["metadata"]["name"].rpartition("-")[2]): x for x in present}

    def uids(self) -> dict[int, str]:
        return {number: pod["metadata"]["uid"] for number, pod in self.pods().items()}

    def endpoints(self) -> set[int]:
        slices = self.cluster.get("endpointslices --selector kubernetes.io/service-name=raftcache")
        found = (x for each in slices["items"] for x in each["endpoints"] or ())
        return {int(x["targetRef"]["name"][-1]) for x in found if x["conditions"]["ready"]}

    def await_endpoints(self, *numbers: int) -> None:
        poll(lambda: self.endpoints() == {*numbers}, f"the Service routes to pods {numbers}")

    def await_rollout(self, state: str) -> None:
        logs = "kubectl logs --tail 1 --selector app.kubernetes.io/component=rollout"
        poll(lambda: state in self.cluster.run(logs).stdout.splitlines(), state)

    def status(self) -> Any:
        """Wait until the cluster is healthy, and return the status of the first node."""
        line = "kubectl exec raftcache-0 -- raftcache status --wait 180 --json"
        return json.loads(self.cluster.output(line))["nodes"]["raftcache-0"]

    def statuses(self, keys: str, options: str = "") -> list[str]:
        """Return the HTTP status for each key that the curl pattern ``keys`` generates."""
        line = f"curl --silent --max-time 10 --user default:{self.password} {options}"
        line += f" --write-out '%{{stderr}}%{{http_code}} ' '{self.url}/v1/keys/{keys}' >/dev/null"
        found = self.cluster.run(line).stderr.split()
        assert found
        return found

    def fill(self) -> None:
        """Write 36 MB in values of mixed sizes, and check that the cache evicts."""
        prefix = secrets.token_hex(4)
        for size in (1_000, 59_000, 120_000):
            options = f"{RETRY} --request PUT --data $(openssl rand -hex {size // 2})"
            assert {*self.statuses(f"{prefix}:{size}:[1-200]", options)} <= WRITTEN
        stored = self.statuses(f"{prefix}:{{1000,59000,120000}}:[1-200:10]", RETRY)
        assert {*stored} == {"200", "404"}

    @contextlib.contextmanager
    def checked(self, directory: Path) -> Iterator[None]:
        """Run the harness during the block, and require a valid history."""
        command = [sys.executable, "-m", "jepsen_like", "run", "--url", self.url, "--rate=30"]
        command += ["--seconds=3600", f"--out={directory}"]
        with self.cluster.start("env", f"RAFTCACHE_PASSWORD={self.password}", *command) as harness:
            try:
                poll((directory / "schedule.jsonl").exists, "the harness has started")
                yield
                assert harness.poll() is None
                harness.terminate()
                assert harness.wait(400) == 0
            finally:
                harness.kill()
        assert json.loads((directory / "verdict.json").read_text())["verdict"] == "valid"

    @contextlib.contextmanager
    def available(self) -> Iterator[None]:
        """Require that a client that retries sees no error during the block."""
        done = threading.Event()

        def write() -> None:
            while not done.wait(1):
                assert {*self.statuses("probe:[1-16]", f"{RETRY} -X PUT --data x")} <= WRITTEN

        with ThreadPoolExecutor() as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                done.set()
            writer.result()

    @contextlib.contextmanager
    def cordoned(self) -> Iterator[None]:
        """Keep pods that are deleted during the block from returning."""
        self.cluster.output("kubectl cordon machine")
        try:
            yield
        finally:
            self.cluster.output("kubectl uncordon machine")

    def evict(self, number: int) -> str:
        """Request an eviction as ``kubectl drain`` does, and return the error, if any."""
        name = f"raftcache-{number}"
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        line = f"kubectl create --raw /api/v1/namespaces/default/pods/{name}/eviction -f -"
        return self.cluster.run(line, json.dumps(eviction)).stderr


def poll(condition: Callable[[], Any], description: str) -> Any:
    """Return the first true result of an expensive condition, allowing for DNS caches."""
    deadline = time.monotonic() + 180
    while not (result := condition()):
        assert time.monotonic() < deadline, f"condition not met: {description}"
        time.sleep(1)
    return result


def change_settings(release: Release) -> None:
    before = release.uids()
    upgrade, status = shell_examples(PAGE, "Change settings or the image")
    with release.available():
        release.follow([upgrade], "settings.groups=4")
        assert {*release.uids().values()}.isdisjoint(before.values()), "--wait returned early"
        release.follow([status])
    assert [x["policy"] for x in release.status()["groups"]] == ["cache-s3fifo"] * 4


def scale_up(release: Release) -> None:
    before = release.uids()
    with release.available():
        release.follow(SCALE[:2])
    assert len(release.status()["members"]) == 4
    assert before.items() < release.uids().items()


def lose_two_of_four_pods(release: Release) -> None:
    cluster = release.cluster
    with release.cordoned():
        assert release.evict(0) == ""
        poll(lambda: 0 in release.pods(), "the evicted pod is recreated")
        assert "disruption budget" in release.evict(1)
        cluster.output("kubectl delete pod raftcache-1")
        end = time.monotonic() + 15  # more than it takes a readiness probe to fail
        while time.monotonic() < end:
            assert release.endpoints() == {2, 3}
            time.sleep(1)
        found = {*release.statuses("probe:[1-16]?timeout=1s", "-X PUT --data x")}
        assert found & WRITTEN and found - WRITTEN == {"503"}
        assert "disruption budget" in release.evict(2)
    release.await_endpoints(0, 1, 2, 3)
    release.status()


def scale_down(release: Release) -> None:
    cluster = release.cluster
    with release.available():
        release.follow(SCALE[2:])
        assert cluster.run(f"{UPGRADE} --set replicaCount=2").returncode == 1
    assert "replication factor of 3" in cluster.output("kubectl logs job/raftcache-scale-down")
    assert len(release.status()["members"]) == len(release.pods()) == 3


def change_immutable_fields(release: Release) -> None:
    for value in ("persistence.enabled=false", "persistence.storageClass=a", "fullnameOverride=a"):
        error = release.cluster.run(f"{UPGRADE} --set {value}").stderr
        assert f"{value.partition('=')[0]} cannot change" in error


def upgrade_to_missing_image(release: Release) -> None:
    before = release.uids()
    assert release.cluster.run(f"{UPGRADE} --set image.tag=missing --wait --timeout 5s").returncode
    release.cluster.output("helm rollback raftcache --wait")
    assert release.uids() == before


def upgrade_with_typo(release: Release) -> None:
    """The failed release also replaces the credentials, and adds users and TLS."""
    cluster = release.cluster
    keys = (f"--from-literal={x}=not-the-previous-one" for x in ("secret", "password", "users.acl"))
    cluster.output(f"kubectl create secret generic other {' '.join(keys)}")
    values = "auth.existingSecret=other,auth.usersSecret=other,tls.enabled=true"
    with release.available():
        cluster.output(f"{UPGRADE} --set settings.policy=allkeys_lru,{values}")
        poll(lambda: "allkeys_lru" in cluster.run("kubectl logs raftcache-2").stdout, "a crash")
    cluster.output("kubectl exec raftcache-0 -- sh -c 'kill 1'")
    cluster.output("kubectl delete pod raftcache-1")
    poll(lambda: release.pods()[0]["status"]["containerStatuses"][0]["restartCount"], "a restart")
    release.await_endpoints(0, 1)
    find_pod, read_error, rollback = shell_examples(PAGE, "Undo a failed upgrade")
    release.await_rollout("waiting for raftcache-2")
    release.follow([find_pod])
    # The log is briefly empty after each restart.
    match_output(read_error.output, poll(lambda: cluster.run(read_error.line).stdout, "a log"))
    with release.available():
        release.follow([rollback])
    assert cluster.get("statefulset raftcache")["status"]["readyReplicas"] == 3


def add_memory_while_a_pod_is_down(release: Release) -> None:
    """The pod has also lost its volume."""
    cluster = release.cluster
    before = release.uids()
    enlarge, upgrade = shell_examples(PAGE, "Add memory")
    with release.available(), ThreadPoolExecutor() as pool:
        # Without a free volume, the pod stays pending.
        cluster.output("kubectl delete pvc data-raftcache-0 --wait=false")
        cluster.output("kubectl delete pod raftcache-0")
        upgrading = pool.submit(release.follow, [upgrade], "settings.max_memory=1gb")
        poll(lambda: '"2Gi"' in json.dumps(release.pods()), "the rollout has started")
        release.await_rollout("waiting for raftcache-0")
        assert [release.uids().get(x) for x in (1, 2)] == [before[1], before[2]]
        assert not upgrading.done()
        cluster.add_volumes(1)
        upgrading.result()
        release.follow([enlarge])
    for number, pod in release.pods().items():
        assert 'max_memory = "1gb"' in pod["metadata"]["annotations"]["raftcache/config"]
        claim = cluster.get(f"pvc data-raftcache-{number}")
        assert claim["spec"]["resources"]["requests"]["storage"] == "8Gi"


def restart_all_pods(release: Release) -> None:
    release.follow(shell_examples(PAGE, "Restart all pods"), "settings.fixed_membership=true")
    (claim,) = release.cluster.get("statefulset raftcache")["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "8Gi"
    release.status()


def rotate_password(release: Release) -> None:
    """Follow the guide without its waits, and check which passwords work after each change."""
    *add, remove = shell_lines(PAGE, "Rotate the password")
    old = release.password
    new = release.cluster.output(" && ".join([*add, "echo $new"])).split()[-1]

    def is_accepted(password: str) -> bool:
        release.password = password
        return "401" not in release.statuses("[1-9]", "--header 'Connection: close'")

    poll(lambda: is_accepted(new) and is_accepted(old), "both passwords are accepted")
    release.cluster.output(f"new={new}; {remove}")
    poll(lambda: not is_accepted(old), "the old password is rejected")
    assert is_accepted(new)


STEPS = (
    Release.fill,
    change_settings,
    change_immutable_fields,
    upgrade_to_missing_image,
    upgrade_with_typo,
    scale_up,
    Release.fill,
    lose_two_of_four_pods,
    scale_down,
    add_memory_while_a_pod_is_down,
    restart_all_pods,
)


def test_procedures_work_on_a_full_cache_under_load(cluster: Kubernetes, tmp_path: Path) -> None:
    cluster.add_volumes(4)
    notes = cluster.output(f"{INSTALL} --set settings.max_memory=32mb")
    assert "redis://default:PASSWORD@raftcache.default.svc" in notes
    release = Release(cluster)
    credentials = cluster.get("secret raftcache")
    with release.checked(tmp_path):
        for step in STEPS:
            print(time.strftime("%X"), step.__name__)
            step(release)
    cluster.output(SET_GREETING)
    cluster.output("helm uninstall raftcache --wait --cascade foreground")
    cluster.output(INSTALL)
    assert cluster.output("kubectl exec raftcache-2 -- raftcache get greeting").strip() == "hello"
    assert cluster.get("secret raftcache") == credentials
    rotate_password(Release(cluster))
    cluster.output("helm uninstall raftcache")


def test_in_memory_pods_with_client_certificates(cluster: Kubernetes) -> None:
    values = "persistence.enabled=false,tls.enabled=true,tls.authClients=yes"
    values += ",backup.enabled=true,backup.existingClaim=backups"
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim_header = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "backups"},
    }
    cluster.add_volumes(1)
    cluster.output("kubectl create -f -", json.dumps(claim_header | {"spec": claim}))
    cluster.output(f"{INSTALL.replace('install raftcache', 'install b')} --set {values}")
    cluster.output("kubectl exec b-raftcache-0 -- raftcache set a b")
    before = cluster.get("secret b-raftcache-tls")
    cluster.output("helm upgrade b docker/chart --reuse-values --set settings.policy=s3fifo --wait")
    assert cluster.get("secret b-raftcache-tls") == before
    assert cluster.output("kubectl exec b-raftcache-1 -- raftcache get a").strip() == "b"
    cluster.output("kubectl create job now --from cronjob/b-raftcache-backup")
    cluster.output("kubectl wait job/now --for condition=Complete --timeout 120s")
