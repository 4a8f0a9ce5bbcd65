"""Tests for the division of ``max_memory`` and the memory limits that are derived from it."""

import math
import re
import tomllib
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
import structlog.testing
import yaml

from raftcache.cli import serve
from raftcache.cli.init import ClusterLayout
from raftcache.common.units import parse_size
from raftcache.config import Settings, SettingsError, load
from raftcache.config.memory import (
    MIN_BOUND_BYTES,
    MIN_CAPACITY_BYTES,
    capacity_bytes,
    default_overhead_bytes,
    file_bytes,
    resident_bound,
)
from raftcache.runtime import process
from raftcache.testing import local_cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools.errors import CommandError
from tests.support.paths import ROOT

MB = 1024**2
NODE = {"node": "n1", "members": "n1=127.0.0.1:7001/127.0.0.1:8001", "memory": True}
SMALL = {
    "max_clients": 100,
    "max_memory_clients": "24mb",
    "max_batch_bytes": "8mb",
    "max_response_bytes": "8mb",
    "max_value_bytes": "1mb",
}


def test_capacity_never_falls_and_fits_its_bound() -> None:
    sizes = range(MB, 6000 * MB, MB)
    capacities = [capacity_bytes(size) for size in sizes]
    assert capacities == sorted(capacities)
    for size, capacity in zip(sizes, capacities, strict=True):
        if size >= MIN_BOUND_BYTES:
            assert resident_bound(capacity, default_overhead_bytes(size)) <= size


@pytest.mark.parametrize("size_mb", [200, 400, 512, 1024, 4096, 16384])
@pytest.mark.parametrize("limits", [{"max_clients": 100}, {"max_memory_clients": "64mb"}, SMALL])
def test_smaller_limits_add_capacity_within_the_bound(size_mb, limits):
    default = Settings(**NODE, max_memory=size_mb * MB)
    small = Settings(**NODE, max_memory=size_mb * MB, **limits)
    assert small.capacity_bytes >= default.capacity_bytes + (size_mb >= 512) * 25 * MB
    if small.capacity_bytes > default.capacity_bytes:
        assert resident_bound(small.capacity_bytes, small.overhead_bytes) <= size_mb * MB
    assert small.max_work_bytes == small.max_memory_clients
    assert small.max_memory_for(small.capacity_bytes) <= size_mb * MB


def test_open_file_limit_adds_no_capacity(monkeypatch):
    monkeypatch.setattr(serve, "allow_clients", lambda _: 100)
    settings = Settings(**NODE)
    assert serve._apply_open_file_limit(settings).capacity_bytes == settings.capacity_bytes


@pytest.mark.parametrize(
    ("values", "capacity_mb", "pool_mb"),
    [
        ({}, 142, 96),
        ({"max_memory": "256mb"}, 96, 96),
        ({"max_memory": "500mb"}, 142, 96),
        ({"max_memory": "1gb"}, 593, 96),
        ({"max_memory": "4gb"}, 2930, 384),
        ({"max_memory": "1gb", "max_memory_clients": "196mb"}, 505, 196),
        ({"max_memory": "1gb", "max_memory_clients": "64mb"}, 621, 64),
        ({"max_memory": "1gb", "max_batch_bytes": "64mb"}, 508, 192),
        ({"max_memory": "1gb", "max_clients": "10000"}, 566, 96),
        ({"max_memory": "1gb", "max_clients": "10"}, 651, 96),
        ({"max_memory": "1gb", **SMALL}, 714, 24),
        ({"max_memory": "16gb", "max_clients": "10000"}, 13425, 384),
        ({"max_memory": "4gb", "cgroup_limit": "1gb"}, 593, 96),
        ({"cgroup_limit": "256mb"}, 96, 96),
        ({"cgroup_limit": "192mb"}, 32, 96),
        ({"cgroup_limit": "128mb"}, 16, 96),
    ],
)
def test_division_of_max_memory(values: dict[str, str], capacity_mb: int, pool_mb: int) -> None:
    settings = load(NODE, defaults=values)
    assert settings.capacity_bytes == capacity_mb * MB
    assert settings.max_memory_clients == pool_mb * MB


@pytest.mark.parametrize(
    ("size", "plain", "with_tls"),
    [("512mb", 6800, 1200), ("3gb", 10_000, 2300), ("10gb", 10_000, 10_000)],
)
def test_max_clients_follows_the_memory(size: str, plain: int, with_tls: int) -> None:
    settings = Settings(**NODE, max_memory=size)
    secured = Settings(**NODE, max_memory=size, tls_cert_file=__file__, tls_key_file=__file__)
    assert (settings.max_clients, secured.max_clients) == (plain, with_tls)
    assert secured.max_tls_handshakes <= with_tls // 2
    assert secured.capacity_bytes == settings.capacity_bytes


@pytest.mark.parametrize("setting", [{"max_value_bytes": "100mb"}, {"max_clients": "50000"}])
def test_part_that_leaves_no_capacity_is_rejected_with_a_working_remedy(
    setting: dict[str, str],
) -> None:
    values = NODE | setting
    with pytest.raises(SettingsError) as error:
        load(values)
    (advice,) = re.findall(r"raise it to at least (\w+)", str(error.value))
    assert load(values | {"max_memory": advice}).capacity_bytes >= MIN_CAPACITY_BYTES


def test_compose_nodes_take_their_size_from_a_limit_that_is_a_bound() -> None:
    services = yaml.safe_load((ROOT / "docker/compose.yaml").read_text())["services"].values()
    nodes = [each for each in services if "RAFTCACHE_MEMBERS" in each.get("environment", {})]
    assert len(nodes) >= 5
    for node in nodes:
        assert "RAFTCACHE_MAX_MEMORY" not in node["environment"]
        assert parse_size(node["mem_limit"]) >= MIN_BOUND_BYTES


@pytest.mark.parametrize(
    ("size", "limit"), [("64mb", "512M"), ("2gb", "2048M"), ("1000000000", "954M")]
)
def test_init_unit_limit_is_max_memory_or_the_lowest_bound(size: str, limit: str) -> None:
    unit = ClusterLayout(Path(), (), False, (), size).unit()
    assert re.findall(r"(?m)^MemoryMax=(.*)", unit) == [limit]


@pytest.mark.parametrize(
    ("limit_mb", "nodes", "share_mb"),
    [(None, 3, 512), (8192, 3, 512), (2048, 3, 512), (2048, 7, 256), (1024, 3, 256)],
)
def test_local_cluster_gives_each_node_its_share(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, limit_mb: int | None, nodes: int, share_mb: int
) -> None:
    monkeypatch.delenv("RAFTCACHE_MAX_MEMORY", raising=False)
    monkeypatch.setattr(local_cluster, "cgroup_limit_bytes", lambda: limit_mb and limit_mb * MB)
    monkeypatch.setattr(local_cluster, "ServerProcess", Mock())
    monkeypatch.setattr(local_cluster, "memory_file_system_bytes", lambda _: 0)
    cluster = LocalCluster(ClusterSpec(nodes, port=0, directory=tmp_path))
    cluster.start()
    cluster.add_node()
    for config in (cluster.shared_config, *(node.config for node in cluster.nodes)):
        assert tomllib.loads(config.read_text())["max_memory"] == f"{share_mb}mb"


@pytest.mark.parametrize(
    ("cgroup", "files", "expected", "is_own"),
    [
        ("0::/", {"memory.max": "500"}, 500, True),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "700"}, 700, False),
        ("0::/a/b", {"a/b/cgroup.procs": "", "a/memory.max": "700"}, 700, False),
        ("0::/a/b", {"a/b/memory.max": "800", "a/memory.max": "700"}, 700, True),
        ("0::/a", {"a/memory.max": "max"}, None, False),
        ("0::/a", {"a/memory.max": "800", "a/memory.high": "600"}, 600, True),
        ("0::/a", {"a/memory.max": "max", "a/memory.high": "600"}, 600, True),
        ("0::/a/b", {"a/b/memory.max": "800", "a/memory.high": "600"}, 600, True),
        (
            "4:memory:/a/b",
            {"memory/memory.stat": "rss 1\nhierarchical_memory_limit 700"},
            700,
            False,
        ),
        ("5:cpu:/x\n4:memory:/docker/1", {"memory/memory.limit_in_bytes": "900"}, 900, True),
        ("4:memory:/\n0::/", {"memory/memory.limit_in_bytes": str(2**63 - 4096)}, None, False),
    ],
)
def test_cgroup_limit_is_the_lowest_in_the_hierarchy(
    tmp_path: Path, cgroup: str, files: dict[str, str], expected: int | None, is_own: bool
) -> None:
    paths = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (paths | {"proc/self/cgroup": cgroup}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert process.cgroup_limit_bytes(tmp_path) == expected
    assert process.has_own_memory_limit(tmp_path) == is_own
    hard = process.cgroup_limit_bytes(tmp_path, hard=True)
    assert hard == expected if expected != 600 else hard in (800, None)


@pytest.mark.parametrize(
    ("limit_mb", "tmpfs_mb", "max_memory", "is_refused"),
    [
        (1024, 4096, "1gb", True),
        (1024, math.inf, "512mb", True),
        (1024, 512, "512mb", False),
        (2048, 4096, "512mb", False),
        (1024, 0, "1gb", False),
        (None, 4096, "1gb", False),
    ],
)
def test_tmpfs_is_refused_only_if_the_cgroup_cannot_hold_it(
    monkeypatch, tmp_path, limit_mb, tmpfs_mb, max_memory, is_refused
):
    monkeypatch.setattr(process, "cgroup_limit_bytes", lambda **_: limit_mb and limit_mb * MB)
    monkeypatch.setattr(process, "memory_file_system_bytes", lambda _: tmpfs_mb * MB)
    flags = NODE | {"memory": None, "data_dir": str(tmp_path), "max_memory": max_memory}
    with pytest.raises(CommandError, match="memory = true") if is_refused else nullcontext():
        assert serve._load(None, [], flags).data_dir == tmp_path


@pytest.mark.parametrize("nodes", [1, 3, 7])
@pytest.mark.parametrize("limit_mb", [512, 1024, 4096])
def test_local_cluster_on_tmpfs_fits_with_its_files(monkeypatch, limit_mb, nodes):
    monkeypatch.setattr(local_cluster, "cgroup_limit_bytes", lambda: limit_mb * MB)
    share = local_cluster.memory_share(nodes, files_in_memory=True)
    assert share + file_bytes(capacity_bytes(share)) <= limit_mb * MB


def test_tmpfs_is_recognized():
    assert process.memory_file_system_bytes(Path("/dev/shm/absent/directory")) > 0
    assert process.memory_file_system_bytes(Path("/proc/self")) == 0


@pytest.mark.parametrize(
    ("limit", "is_own", "flag", "expected", "source", "warning"),
    [
        (None, False, None, 512 * MB, "default", None),
        (2048 * MB, True, None, 2048 * MB, "cgroup", None),
        (2048 * MB, False, None, 512 * MB, "default", None),
        (2048 * MB, True, "1gb", 1024 * MB, "setting", None),
        (1024 * MB, True, "2gb", 1024 * MB, "cgroup", "reducing max_memory"),
        (256 * MB, True, None, 256 * MB, "cgroup", "large requests may not fit"),
        (256 * MB, False, None, 256 * MB, "cgroup", "large requests may not fit"),
    ],
)
def test_serve_takes_max_memory_from_its_cgroup(
    monkeypatch: pytest.MonkeyPatch,
    limit: int | None,
    is_own: bool,
    flag: str | None,
    expected: int,
    source: str,
    warning: str | None,
) -> None:
    monkeypatch.setattr(process, "cgroup_limit_bytes", lambda: limit)
    monkeypatch.setattr(process, "has_own_memory_limit", lambda: is_own)
    settings = load(NODE | {"max_memory": flag}, defaults=serve._memory_defaults())
    with structlog.testing.capture_logs() as events:
        serve._log_memory(settings)
    division, *warnings = events
    assert (division["max_memory"], division["source"]) == (expected, source)
    assert len(warnings) == (warning is not None)
    assert all(event["event"].startswith(warning) for event in warnings)


@pytest.mark.parametrize(
    ("cgroup", "files", "expected"),
    [
        ("0::/a/b", {"a/cpu.max": "200 1000", "a/b/cpu.max": "max 1000"}, 0.2),
        ("0::/", {"cpu.max": "4000 1000"}, 1),
        ("2:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": "500", "cpu/cpu.cfs_period_us": "1000"}, 0.5),
        ("2:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "1000"}, 1),
    ],
)
def test_cpu_quota(tmp_path: Path, cgroup: str, files: dict[str, str], expected: float) -> None:
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": cgroup, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert process.cpu_quota(tmp_path) == expected
