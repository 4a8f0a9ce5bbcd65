"""The backups of earlier builds restore whole."""

import io
import json
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools.backup.file import BackupReader
from raftcache.tools.backup.nodes import FailoverClient
from raftcache.tools.backup.progress import BackupProgress
from raftcache.tools.backup.restore import RestoreOptions, restore, verify
from tests.support.backups import connect, read_contents

DATA = Path(__file__).with_name("data")
WITH_FIELD_TTLS = ("a4c3a18b", "830e3e3e")
each_build = pytest.mark.parametrize(
    "commit", [*WITH_FIELD_TTLS, "f3d0ea69", "405927cb", "18e8ac25"]
)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(ClusterSpec(nodes=1, groups=3, port=0, memory=True)) as running:
        running.wait_until_ready()
        yield running


@each_build
def test_verification_reports_what_is_no_longer_supported(commit, capsys):
    assert "is valid" in verify(str(DATA / f"{commit}.backup"), BackupProgress(quiet=False))
    notes = capsys.readouterr().err
    assert ("so 1 field will not expire" in notes) == (commit in WITH_FIELD_TTLS)
    assert ("function libraries (1)" in notes) == (commit in WITH_FIELD_TTLS)


def test_hash_starts_with_the_first_record_that_has_a_live_field():
    reader = BackupReader(io.BytesIO((DATA / "830e3e3e.backup").read_bytes()).read, "it")
    records = [x for _, page in reader.pages() for x in page if x.key.endswith(b"-fields")]
    assert records[0].before == 0
    assert sorted(field for each in records for field, _ in each.rows) == [b"lasting", b"late"]


@each_build
@pytest.mark.integration
def test_backup_restores_whole(commit, cluster):
    expected = json.loads((DATA / f"{commit}.json").read_text())
    options = RestoreOptions(replace=True, users=True, overwrite_users=True)
    with FailoverClient(cluster.urls, 60) as nodes:
        summary = restore(nodes, str(DATA / f"{commit}.backup"), options, BackupProgress(True))
    assert read_contents(cluster.resp[0], cluster.memcached[0]) == expected
    assert summary.startswith(f"Restored {sum(name[0].isdigit() for name in expected)} keys")
    with connect(cluster.resp[0]) as client:
        client.auth("sesame", "ann")
        assert client.get("string") == b"text"
