"""A node rejects an unusable data directory with a clear error."""

import asyncio
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from zipfile import ZipFile

import aiohttp
import pytest

from raftcache.raft.member_list import BootstrapConfig
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity, StorageError
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, serve_command
from tests.support.storage import contents

pytestmark = pytest.mark.integration


@pytest.fixture
async def stopped(tmp_path: Path, http: aiohttp.ClientSession) -> LocalCluster:
    """A stopped single-node cluster that holds some data."""
    with _running(tmp_path) as cluster:
        await asyncio.to_thread(cluster.wait_until_ready)
        for i in range(50):
            async with http.put(f"{cluster.urls[0]}/v1/keys/key-{i}", data="v" * 100) as response:
                assert response.status == 201
    return cluster


@pytest.fixture
def running(tmp_path: Path) -> Iterator[LocalCluster]:
    """A running single-node cluster without data."""
    with _running(tmp_path) as cluster:
        cluster.wait_until_ready()
        yield cluster


def _running(tmp_path: Path) -> LocalCluster:
    return LocalCluster(ClusterSpec(nodes=1, groups=1, port=0, directory=tmp_path / "data"))


def startup_error(config: Path) -> str:
    """Run ``raftcache serve`` with ``config``, assert that it fails, and return its error line."""
    done = subprocess.run(serve_command(config), capture_output=True, text=True, timeout=60)
    assert done.returncode == 1, done.stderr
    assert "Traceback" not in done.stderr
    (line,) = [li for li in done.stderr.splitlines() if li.startswith("raftcache serve: ")]
    return line


def test_data_directory_in_use_is_rejected(running: LocalCluster) -> None:
    error = startup_error(running.nodes[0].config)
    assert "another process is using this data directory" in error
    assert running.nodes[0].exit_reason is None


@pytest.mark.parametrize(
    "setting, value, owner",
    [
        ("cluster", '"another"', "cluster 'raftcache', not 'another'"),
        ("node", '"n9"', "node 'n1', not 'n9'"),
    ],
)
def test_data_directory_of_other_node_or_cluster_is_rejected(
    stopped: LocalCluster, setting: str, value: str, owner: str
) -> None:
    config = stopped.nodes[0].config
    lines = [li for li in config.read_text().splitlines() if not li.startswith(f"{setting} =")]
    text = "\n".join([f"{setting} = {value}", *lines]) + "\n"
    config.write_text(text.replace('id = "n1"', f"id = {value}") if setting == "node" else text)
    error = startup_error(config)
    assert f"this data directory belongs to {owner}" in error
    assert str(stopped.directory / "n1") in error


def test_corrupt_log_is_rejected_with_path_and_remedy(
    stopped: LocalCluster,
) -> None:
    path = stopped.directory / "n1" / "log" / "journal-0000000001"
    data = bytearray(path.read_bytes())
    data[len(data.rstrip(b"\0")) // 2] ^= 1
    path.write_bytes(data)
    error = startup_error(stopped.nodes[0].config)
    assert f"{path}: corrupt block at offset" in error and "empty the data directory" in error


def extract_pre_release(directory: Path, pattern: str, build: str = "pre-release") -> None:
    """Extract the files of a pre-release data directory whose paths match a regular expression."""
    with ZipFile(Path(__file__).parent / "data" / f"{build}.zip") as archive:
        names = [name for name in archive.namelist() if re.match(pattern, name)]
        assert names
        archive.extractall(directory, names)


@pytest.mark.parametrize(
    ("build", "cause"),
    [
        ("pre-release", "pre-release build"),
        ("format-2", "has format 2"),
        ("version-2", "has cluster version 2"),
    ],
)
def test_serve_rejects_a_pre_release_directory_without_modifying_it(
    build: str, cause: str, tmp_path: Path
) -> None:
    directory = tmp_path / "data"
    config = tmp_path / "node.toml"
    extract_pre_release(directory, "(?!lock)", build)
    config.write_text(
        f'node = "n2"\ngroups = 2\ndata_dir = "{directory}"\n'
        'members = [{ id = "n2", peer = "127.0.0.1:1", http = "127.0.0.1:2" }]\n'
    )
    before = contents(directory)
    error = startup_error(config)
    assert f"{directory}: unsupported data directory format" in error
    assert cause in error and "empty the directory or use another data_dir" in error
    assert "`raftcache backup`" in error and "`raftcache restore --users`" in error
    assert contents(directory) == before


@pytest.mark.parametrize(
    ("pattern", "error"),
    [
        *(
            (pattern, "unsupported data directory format")
            for pattern in (".", "identity", "(?!log/)", "(?!members)", "(?!group)")
        ),
        *(
            (pattern, r"identity\.json: missing")
            for pattern in ("(?!identity)", "log/", "members", "group-0001", "scripts", "placement")
        ),
    ],
)
async def test_partial_pre_release_directory_is_rejected_and_not_modified(
    tmp_path: Path, pattern: str, error: str
) -> None:
    extract_pre_release(tmp_path, pattern)
    before = contents(tmp_path)
    identity = DirectoryIdentity("raftcache", "n2", BootstrapConfig(("n1",), 1))
    with closing(AsyncioRuntime()) as runtime, pytest.raises(StorageError, match=error):
        DataDirectory(runtime, str(tmp_path), identity)
    assert contents(tmp_path) == before


def test_unknown_files_are_logged_and_left_untouched(stopped: LocalCluster) -> None:
    directory = stopped.directory / "n1"
    unknown_files = [
        directory / "log" / "journal-0000000001.bak",
        directory / "log" / "journal-1",
        directory / "log" / "journal-",
        directory / "group-0000" / "snapshot-00000000000000000007 (copy)",
        directory / "group-0000" / "snapshot-old.tmp",
        directory / "group-0000" / "notes",
        directory / "notes",
    ]
    for path in unknown_files:
        path.write_text("somebody's")
    with _running(stopped.directory.parent) as cluster:
        cluster.wait_until_ready()
        status = cluster_status(cluster.urls[0])
        assert status is not None and status["groups"][0]["entries"] == 50
    assert all(path.read_text() == "somebody's" for path in unknown_files)
    log = cluster.nodes[0].log.read_text()
    assert all(path.name in log for path in unknown_files if path.parent != directory)
