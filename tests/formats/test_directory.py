"""A node starts from the recorded data directory of each released cluster version."""

import json
from contextlib import closing
from functools import partial
from hashlib import sha1
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import msgspec
import pytest
import redis
from structlog.testing import capture_logs

from raftcache.cluster.control.upgrade_capacity import check_upgrade
from raftcache.config import Settings
from raftcache.raft.member_list import NodeProfile
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity, StorageError
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, is_ready
from tests.formats import directory
from tests.formats.recordings import ADVICE, each_version, path_of
from tests.support.waiting import wait_until


def unpack(version: int, target: Path) -> Any:
    """Extract a data directory, and return its expected content."""
    with ZipFile(path_of(version, "directory.zip")) as archive:
        archive.extractall(target, {*archive.namelist()} - {directory.EXPECTED})
        return json.loads(archive.read(directory.EXPECTED))


@each_version
async def test_directory_replays_to_the_same_state(version: int, tmp_path: Path) -> None:
    expected = unpack(version, tmp_path)
    try:
        assert await directory.read_directory(tmp_path) == expected["files"]
    except Exception as error:
        error.add_note(ADVICE)
        raise


@each_version
@pytest.mark.integration
def test_directory_starts_a_node(version: int, tmp_path: Path) -> None:
    expected = unpack(version, tmp_path / directory.NODE)
    # The only node in ``members`` has been removed and is never started.
    cluster = LocalCluster(
        ClusterSpec(nodes=1, groups=directory.GROUPS, port=0, directory=tmp_path)
    )
    cluster._members = [("n1", "127.0.0.1:1", "127.0.0.1:2")]
    try:
        node = cluster.add_node(name=directory.NODE)
        wait_until(lambda: node.exit_reason or is_ready(node.url), "the node is ready")
        assert node.exit_reason is None, node.log.read_text()
        assert directory.keys(node) == expected["keys"], ADVICE
        for name in "before", "after":
            assert directory.count_once(node, name) == 1, ADVICE
            with directory.connect(node) as client:
                sha = sha1(directory.script_of(name).encode()).hexdigest()
                assert client.evalsha(sha, 0) == name.encode(), ADVICE
                client.auth("password", name)
                assert client.get(f"{name}:script") == b"done", ADVICE
                with pytest.raises(redis.exceptions.NoPermissionError):
                    client.get("other")
        status = cluster_status(node.url)
        assert status is not None
        assert [member["id"] for member in status["members"]] == [directory.NODE]
    finally:
        cluster.stop()


@each_version
async def test_rejected_upgrade_changes_no_file(version: int, tmp_path: Path) -> None:
    def files() -> dict[Path, object]:
        paths = tmp_path.rglob("*")
        return {x: (x.stat().st_mtime_ns, x.is_file() and x.read_bytes()) for x in paths}

    unpack(version, tmp_path)
    before = files()
    settings = Settings(node=directory.NODE, members="n2=127.0.0.1:1/127.0.0.1:2", memory=True)
    me = NodeProfile(directory.NODE, "127.0.0.1:1", "127.0.0.1:2", memory_bytes=1000)
    identity = msgspec.json.decode(
        (tmp_path / "identity.json").read_bytes(), type=DirectoryIdentity
    )
    with (
        closing(AsyncioRuntime()) as runtime,
        capture_logs() as logs,
        pytest.raises(StorageError, match=r"would evict keys.* at least 1mb"),
    ):
        DataDirectory(runtime, str(tmp_path), identity, partial(check_upgrade, settings, me))
    assert [x["event"] for x in logs] == ["checking that the data fits"]
    assert files() == before
