"""Tests that the commands of the Docker tutorial run verbatim and keep the cluster consistent."""

import json
import re
import shlex
import sys
import time
from pathlib import Path

import pytest

from tests.support.deploy.compose import COMPOSE, GROUPS, NODES, ComposeCluster
from tests.support.deploy.workload import BackgroundLoad, check_history
from tests.support.docs.pages import (
    ShellExample,
    check,
    match_output,
    shell_examples,
    split_expected_result,
)
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.e2e

PAGE = "docs/getting-started/docker-tutorial.md"
SECTIONS_UNDER_LOAD = ("Kill a node", "Partition a node", "Perform a rolling restart")


def test_tutorial_runs_under_load(cluster: ComposeCluster) -> None:
    before = {node: cluster.inspect(node)["Id"] for node in ("n1", "n2", "n3", "n4", "n5")}
    run_section(cluster, "Start the cluster")
    tallied_since = cluster.inspect("load")["State"]["StartedAt"]
    initial_capacity = capacity(cluster)  # the rolling restart splits the groups
    assert initial_capacity
    with BackgroundLoad(cluster) as load:
        for section in SECTIONS_UNDER_LOAD:
            assert len(shell_examples(PAGE, section)) >= 3
            run_section(cluster, section)
        grow_and_shrink(cluster, initial_capacity)
    check_history(load)
    assert cluster.inspect("load")["State"]["StartedAt"] == tallied_since
    assert all(cluster.inspect(node)["Id"] != old_id for node, old_id in before.items())


def test_harness_accepts_the_cluster(cluster: ComposeCluster, tmp_path: Path) -> None:
    example, _ = shell_examples(PAGE, "Check for lost writes and stale reads")
    line = example.line.replace(".venv/bin/python", shlex.quote(sys.executable))
    output = run_examples(cluster, [ShellExample(f"{line} --out {tmp_path}", example.output)])
    assert "exited with status 0" in output and "cleanup: removed all" in output


def test_harness_injects_the_faults_into_containers(
    cluster: ComposeCluster, tmp_path: Path
) -> None:
    _, example = shell_examples(PAGE, "Check for lost writes and stale reads")
    line = example.line.replace('FLAGS="', f'FLAGS="--out {tmp_path} ')
    run_examples(cluster, [ShellExample(line, ())])
    verdict = json.loads((tmp_path / "verdict.json").read_text())
    assert verdict["verdict"] == "valid"
    assert {"kill-leader", "partition-leader", "members-join"} <= set(verdict["faults"])


def capacity(cluster: ComposeCluster) -> int:
    budgets = [int(group["budget_bytes"]) for group in cluster.status("n1")["placement"]]
    return min(budgets) * len(budgets)


def grow_and_shrink(cluster: ComposeCluster, initial_capacity: int) -> None:
    examples = shell_examples(PAGE, "Add and remove nodes")
    assert run_examples(cluster, examples[:3]).rstrip().endswith("bye")
    wait_until(
        lambda: sorted(cluster.replica_counts().values()) == [3] * 4 + [4] * 3,
        "replicas are balanced across seven nodes",
    )
    wait_until(lambda: capacity(cluster) >= 1.49 * initial_capacity, "the capacity has grown")
    run_examples(cluster, examples[3:])
    wait_until(
        lambda: sorted(cluster.replica_counts()) == list(NODES),
        "only the original five nodes remain",
    )
    assert cluster.replica_counts().total() == 3 * 8


def test_extra_replicas_serve_stale_reads_locally(cluster: ComposeCluster) -> None:
    output = run_section(cluster, "Scale reads")
    run_section(cluster, "Clean up")
    counts = re.findall(r"forwarded_operations_total\{group=\"\d\"\} (\S+)", output)
    assert len(counts) == GROUPS
    assert set(counts) == {"0.0"}
    cluster.compose("up", "--detach", "--wait")


def run_section(cluster: ComposeCluster, section: str) -> str:
    """Run the commands of a section, check their expected results and return their output."""
    return run_examples(cluster, shell_examples(PAGE, section))


def run_examples(cluster: ComposeCluster, examples: list[ShellExample]) -> str:
    output = ""
    for example in examples:
        command, _ = split_expected_result(example.line)
        if command.startswith("export COMPOSE_FILE="):
            assert command.endswith(str(COMPOSE.relative_to(ROOT)))
            continue
        if command == "docker compose logs load":
            wait_for_log(cluster, example.output)
            continue
        result = cluster.engine.run(
            adapt_command(cluster, command),
            timeout_s=240,
            extra_env=cluster.environment,
            directory=ROOT,
        )
        output += result.stdout
        check(example.line, result.returncode, result.stdout, result.stderr)
        match_output(example.output, result.stdout)
    return output


def wait_for_log(cluster: ComposeCluster, lines: tuple[str, ...]) -> None:
    """Wait until the workload has logged ``lines``."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        log = cluster.compose("logs", "load").replace("\x1b[2K", "")  # from Compose 2.26
        try:
            match_output(lines, log)
            return
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)


def adapt_command(cluster: ComposeCluster, command: str) -> str:
    """Adapt a command to the project name and ports of the test cluster."""
    command = command.replace("raftcache_", f"{cluster.project}_")
    command = re.sub(r"\braftcache-(n\d-1)", rf"{cluster.project}-\1", command)
    return command.replace("127.0.0.1:800", f"127.0.0.1:{cluster.http_ports}")
