"""The backup of a full cache restores into a cluster with the same settings."""

import contextlib

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools.backup.create import create_backup
from raftcache.tools.backup.nodes import FailoverClient
from raftcache.tools.backup.progress import BackupProgress
from raftcache.tools.backup.restore import RestoreOptions, restore
from tests.support.backups import connect

pytestmark = pytest.mark.integration
QUIET = BackupProgress(quiet=True)
LEASE = {"reads": "lease"}


def write(client, prefix, count):
    for start in range(0, count, 500):
        pipeline = client.pipeline(transaction=False)
        for number in range(start, start + 500):
            pipeline.set(f"{prefix}{number}", bytes(1000), ex=3600)
        with contextlib.suppress(redis.exceptions.OutOfMemoryError):
            pipeline.execute()


@contextlib.contextmanager
def running(settings):
    settings = settings | {"max_memory": "12mb", "no_evict_prefixes": ["kept:"]}
    with LocalCluster(ClusterSpec(1, 4, port=0, memory=True, settings=settings)) as cluster:
        cluster.wait_until_ready()
        with connect(cluster.resp[0]) as client, FailoverClient(cluster.urls, 60) as nodes:
            yield client, nodes


def protected_keys(client):
    return {*client.scan_iter("kept:*", 10_000)}


@pytest.mark.parametrize(
    ("settings", "protected"),
    [
        ({}, 1000),
        (LEASE, 0),
        (LEASE, 3000),
        (LEASE, 7000),
        (LEASE | {"policy": "noeviction"}, 0),
        ({"near_cache_prefixes": ["page:"]}, 0),
        ({"near_cache_prefixes": ["other:"]}, 1000),
        ({"near_cache_prefixes": ["kept:"]}, 1000),
    ],
    ids=["quorum", "lease", "half", "protected", "noeviction", "near", "not-near", "demo"],
)
def test_backup_of_full_cache_restores_whole(settings, protected, tmp_path):
    path = str(tmp_path / "backup")
    with running(settings) as (client, nodes):
        write(client, "kept:", protected)
        write(client, "page:", 9000 - protected)
        kept = protected_keys(client)
        summary = create_backup(nodes, path, QUIET)
        restore(nodes, path, RestoreOptions(replace=True), QUIET)
        assert 5000 < client.dbsize() < 6000
        assert summary.startswith(f"Backed up {client.dbsize():,} keys")
        assert protected_keys(client) == kept


def test_backup_that_needs_the_headroom_evicts_little_and_reports_it(tmp_path):
    path = str(tmp_path / "backup")
    with running({}) as (client, nodes):
        write(client, "kept:", 1000)
        write(client, "page:", 4700)
        kept = protected_keys(client)
        create_backup(nodes, path, QUIET)
    with running(LEASE) as (client, nodes):
        assert "The cache is full" in restore(nodes, path, RestoreOptions(), QUIET)
        assert 5300 < client.dbsize() < 5700
        assert protected_keys(client) == kept
