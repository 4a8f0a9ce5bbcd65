"""docs/operations.md works on three nodes with disks, which ``systemctl`` starts and stops."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
import redis

from raftcache.testing.local_cluster import Cluster, Plan, cluster_status, is_ready
from tests.support.docs.commands import on, run
from tests.support.docs.pages import blocks, read, shell_lines
from tests.support.paths import ROOT
from tests.support.waiting import LIMIT_S, until

pytestmark = pytest.mark.integration

PAGE = "docs/operations.md"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("operations")
    with Cluster(Plan(port=0, directory=directory / "data")) as running:
        running.wait_until_ready()
        yield running


def client(cluster: Cluster, position: int = 0) -> redis.Redis:
    host, port = cluster.resp[position].split(":")
    return redis.Redis(host, int(port))


def systemctl(nodes: Cluster, verb: str, chosen: Sequence[int]) -> None:
    if verb in ("stop", "restart"):
        for position in chosen:
            nodes.nodes[position].process.terminate()
        for position in chosen:
            nodes.nodes[position].process.wait(LIMIT_S)
    if verb in ("start", "restart"):
        for position in chosen:
            nodes.restart(position)


def type_line(nodes: Cluster, line: str, chosen: Sequence[int], directory: Path) -> None:
    """Run a line on the ``chosen`` nodes. ``directory``: where backups are."""
    if line.startswith("systemctl "):
        systemctl(nodes, line.split()[1], chosen)
    else:
        if line.startswith("raftcache force-recovery "):
            url = on(nodes, next(word for word in line.split() if "://" in word))
            until(lambda: cluster_status(url) is not None, "the service has started")
        run(nodes, line.replace("/var/backups", str(directory)), directory)


def type_section(nodes: Cluster, heading: str, directory: Path) -> None:
    """Run a section's commands where the comments above them say."""
    text = "".join(block.text for block in blocks(PAGE, "sh") if block.heading == heading)
    parts = re.split(r"^# (.*)\n", text, flags=re.MULTILINE)[1:]
    everybody = range(len(nodes.nodes))
    assert parts
    for where, lines in zip(parts[::2], parts[1::2], strict=True):
        turns: Sequence[Sequence[int]] = [everybody if "every node" in where else everybody[:1]]
        if "one after the other" in where:
            turns = [[position] for position in everybody]
        elif named := re.match(r"On (n\d)", where):
            turns = [[int(named[1][1:]) - 1]]
        for chosen in turns:
            for line in lines.splitlines():
                if "the new machine" in where and line == "systemctl start raftcache":
                    until_ready(nodes.add_node().url)
                    assert f"On {nodes.names[-1]}," in where
                else:
                    type_line(nodes, line, chosen, directory)


def until_ready(url: str) -> None:
    until(lambda: is_ready(url), f"{url} is ready")


def test_monitoring(cluster: Cluster, tmp_path: Path) -> None:
    for line in shell_lines(PAGE, "Monitoring"):
        run(cluster, line, tmp_path)


def test_restarts_and_upgrades_lose_nothing(nodes: Cluster, tmp_path: Path) -> None:
    client(nodes).set("a", "b")
    type_section(nodes, "Restart one node after the other", tmp_path)
    type_section(nodes, "Upgrades", tmp_path)
    assert client(nodes).get("a") == b"b"


def test_a_backup_brings_back_what_was_there(nodes: Cluster, tmp_path: Path) -> None:
    keys = {f"key-{i}": b"%d" % i for i in range(100)}
    for key, value in keys.items():
        client(nodes).set(key, value)
    type_section(nodes, "Back up", tmp_path)
    client(nodes).flushall()
    client(nodes).set("later", "1")
    type_section(nodes, "Restore", tmp_path)
    assert client(nodes, 1).mget(*keys, "later") == [*keys.values(), None]


def test_the_schedule_writes_a_backup_for_the_day(cluster: Cluster, tmp_path: Path) -> None:
    (line,) = re.findall(r"^    (?:\S+ ){5}root /opt/raftcache/bin/(.*)", read(PAGE), re.MULTILINE)
    assert not re.search(r"[^\\]%", line), "cron makes a line feed of it"
    run(cluster, line.replace("\\%", "%").replace("/var/backups", str(tmp_path)), tmp_path)
    assert len([*tmp_path.glob("cache-???.backup")]) == 1


def test_a_cluster_grows_shrinks_and_goes_on_without_dead_nodes(tmp_path: Path) -> None:
    """Also: n2, which was removed, joins again when it is started again."""
    keys = {f"key-{i}": b"%d" % i for i in range(100)}

    def members_and_copies() -> tuple[list[str], set[int]]:
        """As n4 has them, which has to find all keys."""
        status = cluster_status(nodes.urls[3])
        assert status is not None
        assert client(nodes, 3).mget(keys) == [*keys.values()]
        members = sorted(member["id"] for member in status["members"])
        return members, {len(group["replicas"]) for group in status["placement"]}

    def dies(position: int) -> None:
        nodes.nodes[position].process.kill()
        nodes.nodes[position].process.wait()

    with Cluster(Plan(port=0, directory=tmp_path / "data")) as nodes:
        nodes.wait_until_ready()
        for key, value in keys.items():
            client(nodes).set(key, value)
        type_section(nodes, "Grow", tmp_path)
        assert members_and_copies() == (["n1", "n2", "n3", "n4"], {3})
        assert len(applied(nodes.urls[3])) == 4
        type_section(nodes, "Shrink", tmp_path)
        assert members_and_copies() == (["n1", "n3", "n4"], {3})
        dies(2)
        nodes.restart(1)
        until_ready(nodes.urls[1])
        type_section(nodes, "Replace a node", tmp_path)
        assert members_and_copies() == (["n1", "n2", "n4", "n5"], {3})
        dies(0)
        dies(1)
        type_section(nodes, "When a majority is lost for good", tmp_path)
        assert members_and_copies() == (["n4", "n5"], {2})


def applied(url: str) -> tuple[int, ...]:
    """Group -> the last entry that a node has applied."""
    status = cluster_status(url)
    return tuple(group["applied_index"] for group in status["groups"]) if status else ()


def test_entries_are_copied_to_another_cluster(nodes: Cluster, cluster: Cluster) -> None:
    nodes.wait_until_ready()
    client(nodes).flushall()
    client(nodes).set("stays", "1")
    client(nodes).set("goes", "2", ex=1000)
    (line,) = shell_lines(PAGE, "Copy to another cluster")
    run(cluster, line.replace("10.0.1.1:6379", nodes.resp[0]), ROOT)
    assert client(cluster).get("stays") == b"1"
    assert client(cluster).ttl("stays") == -1
    assert 900 < client(cluster).ttl("goes") <= 1000


def test_what_a_node_says_when_it_is_not_ready_is_what_the_page_quotes() -> None:
    table = read(PAGE).partition("## When a node is not ready")[2].partition("\n## ")[0]
    quoted = re.findall(r"^\| `([^`]+)` \|", table, flags=re.MULTILINE)
    assert len(quoted) > 5
    said = [
        node.value
        for path in (ROOT / "raftcache").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    for text in quoted:
        assert any(text in each for each in said), text
