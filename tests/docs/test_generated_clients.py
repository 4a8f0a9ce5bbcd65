"""Tests of the generator commands in ``write-a-client.md``, with ``examples/generated-clients``.

The programs in ``generated_clients/`` use the examples' connection code to call more endpoints.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcache.server.http.transport.fastpath import ENDPOINTS
from raftcache.testing.cluster import Cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.clients import packages
from tests.support.docs.commands import with_cluster_ports
from tests.support.docs.pages import shell_lines
from tests.support.lossy_proxy import LossyProxy
from tests.support.native.http import HttpClient, shared_server
from tests.support.paths import ROOT
from tests.support.programs import apt_lock, program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PAGE = "docs/develop/write-a-client.md"
EXAMPLES = ROOT / "examples/generated-clients"
PROGRAMS = ROOT / "tests/docs/generated_clients"
DOWNLOAD, INSTALL, GO_MODULE, GO, JAVA, TYPESCRIPT = shell_lines(PAGE)


def run(directory: Path, command: str, environment: dict[str, str] | None = None) -> str:
    result = subprocess.run(
        command,
        shell=True,
        cwd=directory,
        env=os.environ | {"GOPROXY": "off", "CGO_ENABLED": "0"} | (environment or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert " ERROR " not in result.stdout + result.stderr  # the generator continues after errors
    return result.stdout


def documented_output(name: str) -> list[str]:
    """Return the comments of the lines that print."""
    return re.findall(r"(?:[pP]rintln|console\.log)\(.* // (.*)", (EXAMPLES / name).read_text())


def environment_of(cluster: Cluster) -> dict[str, str]:
    return cluster.environment | {
        "RAFTCACHE_URLS": ",".join(node.http_url for node in cluster.nodes),
        "NODE_EXTRA_CA_CERTS": cluster.environment["RAFTCACHE_TLS_CA_FILE"],
    }


def generator() -> Path:
    program("javac", "default-jdk-headless")
    return packages.directory("openapi-generator", INSTALL.removeprefix("pip install "))


def generate(directory: Path, demo: LocalCluster, command: str) -> None:
    program("curl", "curl")
    shutil.copytree(PROGRAMS, directory, dirs_exist_ok=True)
    shutil.copytree(EXAMPLES, directory, dirs_exist_ok=True)
    run(directory, with_cluster_ports(demo, DOWNLOAD))
    command = f"{sys.executable} {generator()}/bin/{command}"
    run(directory, command, {"PYTHONPATH": str(generator())})


def check_fast_path(directory: Path, command: str, demo: LocalCluster) -> None:
    """Replay the requests of ``command`` in the simulator, where their path is visible."""
    with LossyProxy(demo.urls[0]) as proxy:
        run(directory, command, {"RAFTCACHE_URLS": proxy.url})
    stream = re.sub(rb"(?i)\nhost: [^\r]*", b"\nHost: localhost", proxy.received)
    _, *requests = re.split(rb"(?=(?:GET|PUT|POST|DELETE) /v1/)", stream)
    assert len(requests) == len(ENDPOINTS)
    client = HttpClient(*shared_server(True))
    for request in requests:
        client.call(client.connection.data_received, request)
        assert client.connection.pending_operations, request
        client.receive()
    client.close()


@pytest.fixture(scope="module")
def demo() -> Iterator[LocalCluster]:
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        yield cluster


@pytest.fixture
def secured() -> Iterator[Cluster]:
    with Cluster(memory=True, tls=True, password="sesame") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def go(demo: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the example program ``shop`` and the tests ``shop.test``."""
    program("go", "golang-go")
    directory = tmp_path_factory.mktemp("go")
    generate(directory, demo, GO)
    run(directory, f"{GO_MODULE} && go vet . && go build . && go test -c .")
    return directory


def test_go_client(go: Path, demo: LocalCluster, secured: Cluster) -> None:
    for environment in {"RAFTCACHE_URLS": ",".join(demo.urls)}, environment_of(secured):
        assert run(go, "./shop", environment).splitlines() == documented_output("main.go")
    run(go, "./shop.test -test.run 'Tour|WrongClock|Rules'", environment_of(secured))
    check_fast_path(go, "./shop.test -test.run Common", demo)


def test_go_retries_apply_each_write_once_across_killed_leader(
    go: Path, secured: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client first uses a proxy that loses responses, and then the leader."""
    environment = environment_of(secured)
    leader = secured.leader()
    client = secured.client()
    for name, value in secured.environment.items():
        monkeypatch.setenv(name, value)

    def wait_for_writes() -> None:
        goal = int(client.get("x") or 0) + 300
        wait_until(lambda: load.poll() is not None or int(client.get("x") or 0) > goal, "writes")

    with LossyProxy(secured.node(leader).http_url) as proxy:
        proxy.lose(b"POST ", 5)
        urls = proxy.url, secured.node(leader).http_url, environment["RAFTCACHE_URLS"]
        environment["RAFTCACHE_URLS"] = ",".join(urls)
        with subprocess.Popen(
            [go / "shop.test", "-test.run", "TestLoad"],
            env=os.environ | environment,
            stdin=subprocess.PIPE,
        ) as load:
            wait_for_writes()
            secured.kill(leader)
            wait_for_writes()
        assert load.returncode == 0
        assert proxy.lost > 0


def test_java_client(demo: LocalCluster, secured: Cluster, tmp_path: Path) -> None:
    """The generator's own JAR contains Jackson."""
    packages.debian(["libgeronimo-annotation-1.3-spec-java"])
    generate(tmp_path, demo, JAVA)
    (jar,) = generator().glob("*/*.jar")
    path = f"-cp classes:{jar}:/usr/share/java/geronimo-annotation-1.3-spec.jar"
    sources = "*.java $(find raftcache/src/main -name '*.java')"
    run(tmp_path, f"javac -encoding UTF-8 -proc:none -d classes {path} {sources}")
    java = f"java -Dfile.encoding=UTF-8 {path}"
    for environment in {"RAFTCACHE_URLS": demo.urls[0]}, environment_of(secured):
        output = run(tmp_path, f"{java} Main", environment)
        assert output.splitlines() == documented_output("Main.java")
    run(tmp_path, f"{java} Tour", environment_of(secured))
    check_fast_path(tmp_path, f"{java} Common", demo)


def test_typescript_client(demo: LocalCluster, secured: Cluster, tmp_path: Path) -> None:
    with apt_lock():  # test workers share the installation
        node, installed = packages.node(project=PROGRAMS)
    generate(tmp_path, demo, TYPESCRIPT)
    (tmp_path / "node_modules").symlink_to(installed / "node_modules")
    run(tmp_path, f"{node} node_modules/.bin/tsc --strict --types node --module nodenext *.ts")
    for environment in {"RAFTCACHE_URLS": demo.urls[0]}, environment_of(secured):
        output = run(tmp_path, f"{node} main.js", environment)
        assert output.splitlines() == documented_output("main.ts")
    run(tmp_path, f"{node} tour.js", environment_of(secured))
    check_fast_path(tmp_path, f"{node} common.js", demo)
