"""A node refuses, in plain words, a data directory that it must not use."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from zipfile import ZipFile

import aiohttp
import pytest

from raftcache.raft.member_list import Founding
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage.data_directory import DataDirectory, Identity, StorageError
from raftcache.testing.local_cluster import Cluster, Plan, cluster_status, serve_command

pytestmark = pytest.mark.integration


@pytest.fixture
async def stopped(tmp_path: Path, http: aiohttp.ClientSession) -> Cluster:
    """A single node with some data, stopped."""
    with _running(tmp_path) as cluster:
        await asyncio.to_thread(cluster.wait_until_ready)
        for i in range(50):
            async with http.put(f"{cluster.urls[0]}/v1/keys/key-{i}", data="v" * 100) as answer:
                assert answer.status == 201
    return cluster


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Cluster]:
    """The same, running and without data."""
    with _running(tmp_path) as cluster:
        cluster.wait_until_ready()
        yield cluster


def _running(tmp_path: Path) -> Cluster:
    return Cluster(Plan(nodes=1, groups=1, port=0, directory=tmp_path / "data"))


def refusal(config: Path) -> str:
    """The error of a ``raftcache serve`` with these settings, which must not start."""
    done = subprocess.run(serve_command(config), capture_output=True, text=True, timeout=60)
    assert done.returncode == 1, done.stderr
    assert "Traceback" not in done.stderr
    (line,) = [li for li in done.stderr.splitlines() if li.startswith("raftcache serve: ")]
    return line


def test_a_second_process_with_the_same_directory_is_refused(running: Cluster) -> None:
    said = refusal(running.nodes[0].config)
    assert "another process is using this data directory" in said
    assert running.nodes[0].ended is None


@pytest.mark.parametrize(
    "setting, value, owner",
    [
        ("cluster", '"another"', "cluster 'raftcache', not 'another'"),
        ("groups", "2", "a cluster with groups 1, not 2"),
        ("node", '"n9"', "node 'n1', not 'n9'"),
    ],
)
def test_a_directory_of_another_node_or_cluster_is_refused(
    stopped: Cluster, setting: str, value: str, owner: str
) -> None:
    config = stopped.nodes[0].config
    lines = [li for li in config.read_text().splitlines() if not li.startswith(f"{setting} =")]
    text = "\n".join([f"{setting} = {value}", *lines]) + "\n"
    config.write_text(text.replace('id = "n1"', f"id = {value}") if setting == "node" else text)
    said = refusal(config)
    assert f"this data directory belongs to {owner}" in said
    assert str(stopped.directory / "n1") in said


def test_corruption_in_the_middle_is_refused_with_the_file_and_what_to_do(
    stopped: Cluster,
) -> None:
    path = stopped.directory / "n1" / "log" / "journal-0000000001"
    data = bytearray(path.read_bytes())
    data[len(data.rstrip(b"\0")) // 2] ^= 1
    path.write_bytes(data)
    said = refusal(stopped.nodes[0].config)
    assert f"{path}: corrupt at byte" in said and "empty the data directory" in said


def contents(directory: Path) -> dict[Path, tuple[int, bytes | None]]:
    """Return the modification time and the bytes of everything in a directory."""
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else None)
        for path in (directory, *directory.rglob("*"))
    }


def extract_pre_release(directory: Path, pattern: str) -> None:
    """Extract the files of a pre-release data directory whose paths match a regular expression."""
    with ZipFile(Path(__file__).parent / "data" / "pre-release.zip") as archive:
        names = [name for name in archive.namelist() if re.match(pattern, name)]
        assert names
        archive.extractall(directory, names)


def test_serve_rejects_a_pre_release_directory_without_modifying_it(tmp_path: Path) -> None:
    directory, config = tmp_path / "data", tmp_path / "node.toml"
    extract_pre_release(directory, "(?!lock)")
    config.write_text(
        f'node = "n2"\ngroups = 2\ndata_dir = "{directory}"\n'
        'members = [{ id = "n2", peer = "127.0.0.1:1", http = "127.0.0.1:2" }]\n'
    )
    before = contents(directory)
    error = refusal(config)
    assert f"{directory}: unsupported data directory format" in error
    assert "pre-release build" in error and "empty the directory or use another data_dir" in error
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
    identity = Identity("raftcache", "n2", Founding(("n1",), 2, 1))
    with closing(AsyncioRuntime()) as runtime, pytest.raises(StorageError, match=error):
        DataDirectory(runtime, str(tmp_path), identity)
    assert contents(tmp_path) == before


def test_files_that_are_none_of_the_nodes_are_named_and_left_alone(stopped: Cluster) -> None:
    directory = stopped.directory / "n1"
    others = [
        directory / "log" / "journal-0000000001.bak",
        directory / "log" / "journal-1",
        directory / "log" / "journal-",
        directory / "group-0000" / "snapshot-00000000000000000007 (copy)",
        directory / "group-0000" / "snapshot-old.tmp",
        directory / "group-0000" / "notes",
        directory / "notes",
    ]
    for path in others:
        path.write_text("somebody's")
    with _running(stopped.directory.parent) as cluster:
        cluster.wait_until_ready()
        status = cluster_status(cluster.urls[0])
        assert status is not None and status["groups"][0]["entries"] == 50
    assert all(path.read_text() == "somebody's" for path in others)
    log = cluster.nodes[0].log.read_text()
    assert all(path.name in log for path in others if path.parent != directory)
