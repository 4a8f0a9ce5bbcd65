"""Tests that run the procedures in docs/operate on real nodes.

``systemctl`` commands are emulated by starting and stopping local processes.
"""

import re
from pathlib import Path

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, is_ready
from raftcache.tools.ca import CaDirectory
from tests.support.docs.commands import run, run_example
from tests.support.docs.pages import ShellExample, read, shell_examples, shell_lines
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

BACKUP = "docs/operate/backup-restore.md"
RECOVERY = "docs/operate/disaster-recovery.md"
SCALING = "docs/operate/scaling.md"
UPGRADES = "docs/operate/rolling-upgrades.md"


def client(cluster: LocalCluster, position: int = 0) -> redis.Redis:
    host, port = cluster.resp[position].split(":")
    return redis.Redis(host, int(port))


def systemctl(nodes: LocalCluster, verb: str, node: str) -> None:
    """Emulate ``systemctl VERB raftcache`` on ``node``. Only a new node can be started."""
    if verb == "start":
        wait_until_ready(nodes.add_node().url)
        assert nodes.names[-1] == node
        return
    assert verb in ("disable", "restart")
    position = nodes.names.index(node)
    nodes.nodes[position].process.terminate()
    nodes.nodes[position].process.wait(WAIT_TIMEOUT_S)
    if verb == "restart":
        nodes.restart(position)


def run_section(
    nodes: LocalCluster, page: str, heading: str, directory: Path, node: str = "n1"
) -> None:
    """Run the examples of a section.

    Args:
        directory: The working directory, which also replaces ``/var/backups``.
        node: The node to which ``systemctl`` commands apply.
    """
    examples = shell_examples(page, heading)
    assert examples
    for example in examples:
        line, *output = (
            text.replace("/var/backups", str(directory)).replace("--url 10.", "--url http://10.")
            for text in (example.line, *example.output)
        )
        if line.startswith("systemctl "):
            systemctl(nodes, line.split()[1], node)
            continue
        run_example(nodes, ShellExample(line, tuple(output)), directory, {})


def wait_until_ready(url: str) -> None:
    wait_until(lambda: is_ready(url), f"{url} is ready")


def test_restore_returns_to_backed_up_state(cluster: LocalCluster, tmp_path: Path) -> None:
    keys = {f"key-{i}": b"%d" % i for i in range(100)}
    client(cluster).mset(keys)
    run_section(cluster, BACKUP, "Create a backup", tmp_path)
    client(cluster).flushall()
    client(cluster).set("later", "1")
    run_section(cluster, BACKUP, "Restore a backup", tmp_path)
    assert client(cluster, 1).mget(*keys, "later") == [*keys.values(), None]


def test_cron_example_writes_daily_backup(cluster: LocalCluster, tmp_path: Path) -> None:
    (line,) = re.findall(r"^(?:\S+ ){5}root /opt/raftcache/bin/(.*)", read(BACKUP), re.MULTILINE)
    assert not re.search(r"[^\\]%", line), "cron turns an unescaped % into a newline"
    run(cluster, line.replace("\\%", "%").replace("/var/backups", str(tmp_path)), tmp_path)
    assert len([*tmp_path.glob("cache-???.backup")]) == 1


@pytest.mark.e2e
def test_membership_and_disaster_recovery_procedures(tmp_path: Path) -> None:
    """Also checks a rolling restart, and that the removed node n2 rejoins when it is restarted."""
    keys = {f"key-{i}": b"%d" % i for i in range(100)}

    def members_and_replica_counts() -> tuple[list[str], set[int]]:
        """Return the members and replica counts reported by n4, after reading all keys through
        it.
        """
        status = cluster_status(nodes.urls[3])
        assert status is not None
        assert client(nodes, 3).mget(keys) == [*keys.values()]
        members = sorted(member["id"] for member in status["members"])
        return members, {len(group["replicas"]) for group in status["placement"]}

    def kill(position: int) -> None:
        nodes.nodes[position].process.kill()
        nodes.nodes[position].process.wait()

    with LocalCluster(ClusterSpec(port=0, directory=tmp_path / "data")) as nodes:
        nodes.wait_until_ready()
        client(nodes).mset(keys)
        for node in nodes.names:
            run_section(nodes, UPGRADES, "Restart the cluster", tmp_path, node)
        CaDirectory(tmp_path / "cluster/certs").init()
        run_section(nodes, SCALING, "Add a node", tmp_path, "n4")
        assert members_and_replica_counts() == (["n1", "n2", "n3", "n4"], {3})
        assert len(applied_indexes(nodes.urls[3])) == 3
        run_section(nodes, SCALING, "Remove a node", tmp_path, "n2")
        run_section(nodes, SCALING, "Rejected removals", tmp_path)
        assert members_and_replica_counts() == (["n1", "n3", "n4"], {3})
        kill(2)
        nodes.restart(1)
        wait_until_ready(nodes.urls[1])
        run_section(nodes, SCALING, "Replace a node", tmp_path, "n5")
        assert members_and_replica_counts() == (["n1", "n2", "n4", "n5"], {3})
        kill(0)
        kill(1)
        run_section(nodes, RECOVERY, "Recover after a majority is permanently lost", tmp_path)
        assert members_and_replica_counts() == (["n4", "n5"], {2})


@pytest.mark.parametrize(
    ("heading", "rejection"),
    [
        ("Recover after a majority has lost its data", "every group on this node has a leader"),
        ("Skip an entry that fails on every replica", "no replica of group 2 is stopped"),
    ],
)
def test_recovery_commands_are_rejected_by_healthy_cluster(
    heading: str, rejection: str, cluster: LocalCluster, tmp_path: Path
) -> None:
    (line,) = shell_lines(RECOVERY, heading)
    assert rejection in run(cluster, f"{line}  # exit 1", tmp_path)


def applied_indexes(url: str) -> tuple[int, ...]:
    """Return the applied index of each group on a node, or an empty tuple if it is unreachable."""
    status = cluster_status(url)
    return tuple(group["applied_index"] for group in status["groups"]) if status else ()


def test_migration_copies_keys_and_ttls_to_another_cluster(cluster: LocalCluster) -> None:
    (line,) = shell_lines("docs/operate/migration.md", "Copy to another raftcache cluster")
    line = line.replace("--until-idle 3", "--until-idle 0.1")
    with LocalCluster(ClusterSpec(nodes=1, port=0, memory=True)) as old:
        old.wait_until_ready()
        client(old).set("stays", "1")
        client(old).set("goes", "2", ex=1000)
        run(cluster, line.replace("10.0.1.1:6379", old.resp[0]), ROOT)
    assert client(cluster).get("stays") == b"1"
    assert client(cluster).ttl("stays") == -1
    assert 900 < client(cluster).ttl("goes") <= 1000


def test_documented_not_ready_reasons_exist_in_source() -> None:
    page = read("docs/operate/troubleshooting.md")
    table = page.partition("## A node is not ready")[2].partition("\n## ")[0]
    quoted = re.findall(r"^\| `([^`]+)` \|", table, flags=re.MULTILINE)
    assert len(quoted) > 5
    source = "".join(path.read_text() for path in (ROOT / "raftcache").rglob("*.py"))
    source = re.sub(r'"\n +f?"', "", source)  # joins adjacent string literals
    assert not [text for text in quoted if text not in source]
