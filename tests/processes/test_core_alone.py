"""Three real nodes and the CLI, run from a copy of the package that has no ``compat``."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import cachetools
import pytest

import raftcache
from raftcache.cluster.slots import SlotMap
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.paths import ROOT
from tests.support.processes.cluster import busiest_leader, kill, until_replicated
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

GROUPS = 2
KEYS = [f"key{number}" for number in range(8)]
USERS = """\
user default on nopass ~* &* +@all
user shop on >password-of-shop ~shop:* %R~key* +@all -@dangerous -del
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    package = tmp_path_factory.mktemp("core") / "raftcache"
    shutil.copytree(ROOT / "raftcache", package)
    shutil.rmtree(package / "compat")
    serve = package / "cli/serve.py"
    statement = "lazy from raftcache.compat.install import install"
    serve.write_text(serve.read_text().replace(statement, "install = lambda *_: None"))
    return {"PYTHONPATH": str(package.parent), "PYTHONSAFEPATH": "1"}


@pytest.fixture(scope="module")
def cluster(
    environment: dict[str, str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "users").write_text(USERS)
    settings = {"users_file": str(directory / "users"), "near_cache_prefixes": "near:"}
    spec = ClusterSpec(
        nodes=3,
        groups=GROUPS,
        port=0,
        directory=directory,
        settings=settings,
        environment=environment,
    )
    with LocalCluster(spec) as running:
        running.wait_until_ready()
        yield running


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[raftcache.Client]:
    with raftcache.Client(cluster.urls[::-1], timeout=30) as connected:
        yield connected


def test_core_has_no_redis_endpoint(cluster: LocalCluster) -> None:
    with urlopen(f"{cluster.urls[0]}/openapi.json", timeout=30) as response:
        paths = json.load(response)["paths"]
    assert "/v1/batch" in paths and "/v1/commands" not in paths


def test_core_reads_and_writes(client: raftcache.Client) -> None:
    assert client.add("plain", "first", ttl=600)
    assert not client.add("plain", "second")
    assert client.get("plain") == b"first"
    assert [client.incr("counter"), client.incr("counter")] == [1, 2]
    client.set("plain", large := os.urandom(900_000))
    assert client.get("plain") == large
    client.delete("plain")
    assert client.get("plain") is None


def test_core_commits_cross_group_transaction(client: raftcache.Client) -> None:
    assert len({SlotMap(GROUPS).group_of(key.encode()) for key in KEYS}) == GROUPS
    client.set("source", "old")

    @client.transaction
    def copy(tx: Any) -> None:
        value = tx.get("source")
        if value == b"old":
            client.set("source", "new")  # conflicts with this attempt
        for key in KEYS:
            tx.set(key, value)

    copy()
    assert {client.get(key) for key in KEYS} == {b"new"}


def test_core_lock_has_one_holder(client: raftcache.Client) -> None:
    with client.lock("lock:a") as first:
        token = first.token
        with pytest.raises(raftcache.LockTimeout), client.lock("lock:a", timeout=0):
            pass
    with client.lock("lock:a") as second:
        assert second.token > token


def test_core_watch_reports_changes(client: raftcache.Client) -> None:
    with client.watch(prefix="watched:") as events:
        assert isinstance(next(events), raftcache.Resync)
        client.set("watched:a", "1")
        assert isinstance(next(events), raftcache.Changed)
        client.delete("watched:a")
        assert isinstance(next(events), raftcache.Removed)


def test_core_revokes_near_cache_copy(cluster: LocalCluster, client: raftcache.Client) -> None:
    client.set("near:a", "old")
    copies: Any = cachetools.LRUCache(10)
    with raftcache.Client(cluster.urls[1], near=copies) as reader:
        wait_until(lambda: reader.get("near:a") == b"old" and copies, "a local copy")
        client.set("near:a", "new")
        assert reader.get("near:a") == b"new"


def test_core_enforces_acl(cluster: LocalCluster, client: raftcache.Client) -> None:
    client.set("key0", "shared")
    with raftcache.Client(cluster.urls[0].replace("//", "//shop:password-of-shop@")) as shop:
        shop.set("shop:a", "1")
        assert (shop.get("shop:a"), shop.get("key0")) == (b"1", b"shared")
        with pytest.raises(raftcache.Forbidden):
            shop.get("other")
        with pytest.raises(raftcache.Forbidden):
            shop.set("key0", "changed")
        with pytest.raises(raftcache.Forbidden):
            shop.delete("shop:a")


def test_core_restores_backup(
    cluster: LocalCluster, client: raftcache.Client, environment: dict[str, str], tmp_path: Path
) -> None:
    def run(*arguments: str) -> None:
        command = [sys.executable, "-m", "raftcache", *arguments, "--url", cluster.urls[0]]
        subprocess.run(command, env=os.environ | environment, cwd=tmp_path, check=True, timeout=60)

    for key in KEYS:
        client.set(key, "saved")
    run("backup", "cache.backup")
    for key in KEYS:
        client.delete(key)
    run("restore", "cache.backup", "--replace")
    assert {client.get(key) for key in KEYS} == {b"saved"}


def test_core_survives_failover(cluster: LocalCluster, client: raftcache.Client) -> None:
    for key in KEYS:
        client.set(key, "1")
    kill(cluster, leader := busiest_leader(cluster))
    assert {client.incr(key) for key in KEYS} == {2}
    cluster.restart(leader)
    cluster.wait_until_ready()
    until_replicated(dict.fromkeys(KEYS, "2"), cluster.urls[leader])
