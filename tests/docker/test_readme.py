"""docker/README.md can be typed as it is, and clients see nothing wrong meanwhile."""

from __future__ import annotations

import re

import pytest

from tests.support.deploy.compose import COMPOSE, GROUPS, NODES, Cluster
from tests.support.deploy.workload import Load, judge
from tests.support.docs.pages import check, expected_end, shell_lines, showing_status
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

PAGE = "docker/README.md"
UNDER_LOAD = ("Kill a node", "Cut a node off", "Restart one after the other")


def test_the_walk_works_while_clients_go_on(cluster: Cluster) -> None:
    before = {node: cluster.inspect(node)["Id"] for node in ("n1", "n2", "n3", "n4", "n5")}
    type_lines(cluster, "raftcache in containers")
    with Load(cluster) as load:
        for section in UNDER_LOAD:
            assert len(shell_lines(PAGE, section)) >= 3
            type_lines(cluster, section)
        grow_and_shrink(cluster)
    judge(load)
    assert all(cluster.inspect(node)["Id"] != was for node, was in before.items())


def grow_and_shrink(cluster: Cluster) -> None:
    def budget() -> int:
        return int(min(group["budget_bytes"] for group in cluster.status("n1")["groups"]))

    lines, of_five = shell_lines(PAGE, "Grow and shrink"), budget()
    assert type_each(cluster, lines[:3]).rstrip().endswith("bye")
    until(lambda: sorted(cluster.hosted().values()) == [3] + [4] * 6, "seven nodes share all")
    until(lambda: budget() >= 1.49 * of_five, "the groups have more memory")
    type_each(cluster, lines[3:])
    until(lambda: sorted(cluster.hosted()) == list(NODES), "the five are alone")
    assert cluster.hosted().total() == 3 * GROUPS


def test_more_replicas_answer_stale_reads_on_their_own(cluster: Cluster) -> None:
    printed = type_lines(cluster, "More reads")
    counts = re.findall(r"forwarded_operations_total\{group=\"\d\"\} (\S+)", printed)
    assert len(counts) == GROUPS
    assert set(counts) == {"0.0"}
    cluster.compose("up", "--detach", "--wait")


def type_lines(cluster: Cluster, section: str) -> str:
    """Run a section's lines, which have to end as they say. Returns all that was printed."""
    return type_each(cluster, shell_lines(PAGE, section))


def type_each(cluster: Cluster, lines: list[str]) -> str:
    printed = ""
    for line in lines:
        command, _ = expected_end(line)
        if command.startswith("export COMPOSE_FILE="):
            assert command.endswith(str(COMPOSE.relative_to(ROOT)))
            continue
        done = cluster.engine.run(
            as_here(cluster, command), timeout_s=240, more=cluster.environment, directory=ROOT
        )
        printed += done.stdout
        check(line, done.returncode, done.stdout, done.stderr)
    return printed


def as_here(cluster: Cluster, command: str) -> str:
    """The command for this cluster's names and ports."""
    command = command.replace("raftcache_", f"{cluster.project}_")
    command = re.sub(r"\braftcache-(n\d-1)", rf"{cluster.project}-\1", command)
    command = command.replace("127.0.0.1:800", f"127.0.0.1:{cluster.http_ports}")
    return showing_status(command) if command.startswith("curl -i") else command
