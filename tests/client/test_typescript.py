"""Tests of examples/typescript, with a password and mutual TLS."""

import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftcache.testing.cluster import Cluster
from tests.support.clients import packages
from tests.support.paths import ROOT
from tests.support.processes.secure import secure_cluster
from tests.support.programs import apt_lock

pytestmark = pytest.mark.e2e

EXAMPLE = ROOT / "examples/typescript"
LEASE_MS = 200
MUTANTS = {
    "near.ts": [
        ("revocation", "this.copies.delete(key)", ""),
        ("revocationOfAll", "this.copies.clear()", ""),
        ("overtakenRead", "keys.has(read.key)", "false"),
        ("overtakenReadOfAll", "this.reads.clear()", ""),
        ("pause", "this.remainingMs(copy.session) > 0", "true"),
        ("pause", "performance.now() - monotonic", "0"),
        ("suspend", "Date.now() - wall", "0"),
        ("lateResponse", "read.elapsedMs", "stopwatch()"),
        ("newSession", 'grant.split(" ")', 'grant.split(" ").fill("1", 0, 1)'),
        ("expiration", "copy.elapsedMs() < copy.ttlMs", "true"),
        ("release", "undefined;\n    this.dropAll()", "undefined"),
    ],
    "client.ts": [
        ("modifiedResult", "Buffer.from(entry.value)", "entry.value"),
        ("lostResponse", ", ...dated", ""),
        ("lostResponse", "id ??=", "id ="),
        ("sameInstant", "date + 1", "date"),
        ("concurrentWrites", "freeKeys.pop()", "freeKeys.at(-1)"),
        ("droppedRecord", "doubts === 0", "true"),
        ("rejectedRetry", "doubts--", "doubts = 0"),
        ("proxyError", "status >= 500", "false"),
        ("nodeTimeout", "status === 504", "false"),
        ("proxyNotFound", "status < 300", "status < 300 || status === 404"),
        ("otherCluster", "(cluster !== this.cluster)", "(false)"),
        ("otherCluster", "nodes.every(", "nodes.some("),
        ("otherCluster", "doubts > 0 && this.cluster", "false && this.cluster"),
        ("largeCounter", "BigInt(digits)", "BigInt(Number(digits))"),
    ],
}
"""By file: the schedule that must fail, the code of a safety rule, and its replacement."""


@dataclass(frozen=True)
class Build:
    node: Path
    directory: Path

    def run(self, cluster: Cluster, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.node, *arguments],
            cwd=self.directory,
            env=environment(cluster),
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )


def environment(cluster: Cluster) -> dict[str, str]:
    urls = ",".join(node.http_url for node in cluster.nodes)
    return os.environ | cluster.environment | {"RAFTCACHE_URLS": urls, "LEASE_MS": str(LEASE_MS)}


@pytest.fixture(scope="module")
def build(tmp_path_factory: pytest.TempPathFactory) -> Build:
    """Type-check the example together with the test programs."""
    with apt_lock():  # test workers share the installation
        node, installed = packages.node(project=EXAMPLE)
    directory = tmp_path_factory.mktemp("typescript")
    ignore = shutil.ignore_patterns("node_modules")
    for source in (EXAMPLE, ROOT / "tests/client/typescript"):
        shutil.copytree(source, directory, ignore=ignore, dirs_exist_ok=True)
    (directory / "node_modules").symlink_to(installed / "node_modules")
    subprocess.run([node, "node_modules/.bin/tsc"], cwd=directory, timeout=240, check=True)
    return Build(node, directory)


def test_typescript_client_is_consistent_while_leaders_fail(build: Build) -> None:
    # Naming the default placement skips the wait for node 1 to lead all groups.
    with secure_cluster(near_cache_prefixes=["flags:"], leader_placement="follow") as cluster:
        demo = build.run(cluster, "demo.ts")
        expected = re.findall(r"; // (.+)", (EXAMPLE / "demo.ts").read_text())
        assert (demo.stdout.splitlines(), demo.returncode) == (expected, 0), demo.stderr

        with subprocess.Popen(
            [build.node, build.directory / "workload.ts"],
            env=environment(cluster),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as workload:

            def wait_for_progress() -> dict[str, int]:
                assert workload.stdout is not None
                print(file=workload.stdin, flush=True)
                line = workload.stdout.readline()
                assert line, "the workload failed; see its standard error"
                return dict(json.loads(line))

            for fault in (cluster.pause, cluster.kill):
                cluster.heal()
                wait_for_progress()
                fault(cluster.leader())
                totals = wait_for_progress()
        assert workload.returncode == 0
        assert totals["retries"] > 0


def test_typescript_client_passes_schedules_only_with_every_safety_rule(build: Build) -> None:
    """A single node has no elections, which would disturb the schedules."""
    mutants: list[str] = []
    for name, changes in MUTANTS.items():
        source = (build.directory / name).read_text()
        for schedule, rule, replacement in changes:
            assert source.count(rule) == 1, rule
            directory = build.directory / f"mutant-{len(mutants)}"
            directory.mkdir()
            for each in MUTANTS:
                shutil.copy(build.directory / each, directory)
            (directory / name).write_text(source.replace(rule, replacement))
            mutants.append(f"{directory.name}:{schedule}")
    with secure_cluster(
        1, memory=True, near_cache_prefixes=["flags:"], near_cache_lease=f"{LEASE_MS}ms"
    ) as cluster:
        result = build.run(cluster, "schedules.ts", *mutants)
    assert result.returncode == 0, result.stdout + result.stderr
