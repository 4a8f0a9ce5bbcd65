"""Rolling upgrades: to the next cluster version, to an incompatible build and from the baseline."""

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import raftcache
from jepsen_like.mutants.mutant import Hunk, Mutant, parse_hunks
from raftcache.cache.keyspace.store import ENTRY_BYTES, entry_bytes_at
from raftcache.runtime.cluster_version import CLUSTER_VERSION, RELEASES
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, is_ready
from tests.support.paths import ROOT
from tests.support.processes.cluster import Writer, missing
from tests.support.processes.servers import run
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

OLD = raftcache.__version__
NEW = "99.1.0"
REPORTS_S = 1.0
"""Several times as long as the controller needs to raise the cluster version."""
BASELINE = Path(__file__).with_name("upgrade_baseline.txt")
SMALL = {"max_memory": "8mb", "no_evict_prefixes": ["kept:"]}
FILLING_KEYS = 10_000
"""With 1,000 bytes each, more than a ``SMALL`` cluster holds."""
BOTH_MODES = pytest.mark.parametrize("memory", [False, True], ids=["disk", "memory"])


def set_release(build: Path, release: str) -> None:
    file = build / "raftcache" / "__init__.py"
    file.write_text(
        re.sub(r"(?m)^__version__ = .*", f'__version__ = "{release}"', file.read_text())
    )


def new_release(directory: Path, *changes: Hunk) -> Path:
    """Copy the package into ``directory`` as release ``NEW``."""
    shutil.copytree(ROOT / "raftcache", directory / "raftcache")
    Mutant(NEW, changes).apply(directory)
    set_release(directory, NEW)
    return directory


def next_release(directory: Path) -> Path:
    patch = Path(__file__).with_name("next_version.patch").read_text()
    return new_release(directory, *parse_hunks(patch.replace("$NEXT", str(CLUSTER_VERSION + 1))))


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the baseline commit, with its C extension, as release ``OLD``."""
    commit = BASELINE.read_text().split()[-1]
    build = tmp_path_factory.mktemp("baseline")
    if not ((ROOT / ".git").exists() and shutil.which("git")):
        pytest.skip("building the baseline requires git and a clone of the repository")
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    assert archive.returncode == 0, (
        f"cannot read commit {commit}: run `git fetch --unshallow`, or correct {BASELINE.name}"
    )
    subprocess.run(["tar", "-x"], cwd=build, input=archive.stdout, check=True)
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "--no-deps", "--target", build / "built", build],
        env=os.environ | {"RAFTCACHE_REQUIRE_EXTENSION": "1"},
        check=True,
    )
    set_release(build / "built", OLD)
    return build / "built"


class Operator:
    """Driver that stops and starts the nodes of a cluster, initially on the old release."""

    def __init__(
        self, new: Path, http: aiohttp.ClientSession, old: Path = ROOT, **options: Any
    ) -> None:
        self._paths = {OLD: old, NEW: new}
        self._environment = {"PYTHONPATH": str(old), "PYTHONSAFEPATH": "1"}
        self._http = http
        self.data = new / "data"
        self.cluster = LocalCluster(
            ClusterSpec(
                nodes=3,
                groups=3,
                port=0,
                directory=self.data,
                environment=self._environment,
                **options,
            )
        )
        self.written: dict[str, str] = {}
        self._counters = itertools.cycle(f"kept:counter-{i}" for i in range(100))

    def stop(self, position: int) -> None:
        process = self.cluster.nodes[position].process
        process.terminate()
        assert process.wait(60) == 0

    def launch(self, position: int, release: str) -> None:
        self._environment["PYTHONPATH"] = str(self._paths[release])
        self.cluster.restart(position)

    def start(self, position: int, release: str) -> None:
        self.launch(position, release)
        node = self.cluster.nodes[position]
        wait_until(lambda: node.exit_reason or is_ready(node.url), f"{node.id} is ready")
        assert node.exit_reason is None, node.log.read_text()
        assert self.status(position)["version"] == release

    def status(self, position: int) -> Any:
        return cluster_status(self.cluster.urls[position])

    def check(self) -> tuple[int, str]:
        """Run the documented command that precedes the next node."""
        return run(self.cluster, "status", "--wait", 120)

    def client(self, position: int) -> redis.Redis:
        url = f"redis://{self.cluster.resp[position]}"
        return redis.Redis.from_url(url, retry=Retry(NoBackoff(), 0))

    def fill(self) -> None:
        """Evict all keys that are not protected."""
        with self.client(0) as client, client.pipeline(transaction=False) as pipeline:
            for _ in range(FILLING_KEYS):
                pipeline.set(os.urandom(8).hex(), bytes(1000))
            pipeline.execute()
        assert all(group["evictions"] for group in self.status(0)["groups"])

    @contextlib.contextmanager
    def load(self, position: int) -> Iterator[None]:
        """Cause evictions and expirations, and assert that every increment counts exactly once."""
        done = threading.Event()

        def write(client: redis.Redis) -> None:
            while not done.wait(0.02):
                pipeline = client.pipeline(transaction=False)
                name = os.urandom(8).hex()
                counter = next(self._counters)
                pipeline.incr(counter).set(name, bytes(5000)).set(f"ttl-{name}", "", px=500)
                pipeline.hset("hash", name[:3], name).zincrby("scores", 1.5, name[:3])
                pipeline.lpush("list", name).ltrim("list", 0, 200).sadd(f"set-{name[0]}", name[:3])
                pipeline.xadd("stream", {"name": name}, maxlen=200).mset({"a": name, "b": name})
                self.written[counter] = str(int(self.written.get(counter, 0)) + 1)
                assert str(pipeline.execute()[0]) == self.written[counter]

        with self.client(position) as client, ThreadPoolExecutor() as pool:
            writer = pool.submit(write, client)
            try:
                yield
            finally:
                done.set()
            writer.result()

    def install(self, position: int, release: str) -> tuple[int, str]:
        """Follow the documented procedure for one node, under load."""
        with self.load((position + 1) % 3):
            self.stop(position)
            self.launch(position, release)
            result = self.check()
        assert self.status(position)["version"] == release
        return result

    def execute(self, position: int, *arguments: str) -> Any:
        """Send a Redis command to a node and return the reply."""
        with self.client(position) as client:
            return client.execute_command(*arguments)

    @contextlib.asynccontextmanager
    async def writing(self, *positions: int) -> AsyncIterator[None]:
        """Write through the given nodes for the duration of the block, and assert that no write
        fails.
        """
        writers = [
            Writer(self._http, [self.cluster.urls[each]], f"kept:{len(self.written)}-{each}")
            for each in positions
        ]
        tasks = [asyncio.create_task(writer.run()) for writer in writers]
        try:
            yield
        finally:
            for writer in writers:
                writer.stopped = True
            await asyncio.gather(*tasks)
        for writer in writers:
            assert writer.errors == []
            assert writer.acknowledged
            self.written |= writer.acknowledged

    async def restart(self, position: int, release: str) -> None:
        async with self.writing(*{0, 1, 2} - {position}):
            await asyncio.to_thread(self.stop, position)
            await asyncio.to_thread(self.start, position, release)

    def assert_no_mismatch(self) -> None:
        for node in self.cluster.nodes:
            assert "state digests differ" not in node.log.read_text()

    def rollback_error(self, position: int) -> str:
        """Start a node with the old release, assert that it exits, and return its last log line."""
        self.launch(position, OLD)
        node = self.cluster.nodes[position]
        assert node.process.wait(60) == 1
        return node.log.read_text().splitlines()[-1]


async def test_rolling_upgrade_allows_rollback_until_version_advances(
    tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    operator = Operator(next_release(tmp_path), http, settings=SMALL | {"state_check_interval": 1})
    with operator.cluster as cluster:
        cluster.wait_until_ready()
        await operator.restart(0, NEW)
        await operator.restart(1, NEW)

        # Both releases follow the old rule.
        operator.execute(0, "SET", "jobs:1", "evictable")
        operator.fill()
        assert operator.execute(0, "GET", "jobs:1") is None
        operator.execute(0, "SET", "jobs:2", "protected later")
        assert operator.check()[0] == 0

        # A mixed cluster rejects the new command.
        operator.execute(0, "SET", "word", "abc")
        rejection = f"'reverse' requires release 99.1 on all nodes: .*n3 runs {OLD}"
        with pytest.raises(redis.ResponseError, match=rejection):
            operator.execute(0, "REVERSE", "word")
        assert operator.execute(2, "GET", "word") == b"abc"

        # All running nodes have the new release, but one with the old release is down.
        async with operator.writing(0, 1):
            await asyncio.to_thread(operator.stop, 2)
            await asyncio.sleep(REPORTS_S)
        assert operator.status(0)["cluster_version"] == CLUSTER_VERSION
        # A script runs on a leader, and only now does every leader know the new command.
        with pytest.raises(redis.ResponseError, match=rejection):
            operator.execute(0, "EVAL", "return redis.call('REVERSE', KEYS[1])", "1", "word")
        assert operator.execute(1, "GET", "word") == b"abc"
        operator.stop(0)
        operator.start(0, OLD)

        async with operator.writing(0, 1):
            await asyncio.to_thread(operator.start, 2, NEW)
            await asyncio.sleep(REPORTS_S)
        assert [each["release"] for each in operator.status(1)["members"]] == [OLD, NEW, NEW]
        assert operator.status(1)["cluster_version"] == CLUSTER_VERSION

        await operator.restart(0, NEW)
        async with operator.writing(0, 1, 2):
            await asyncio.to_thread(
                wait_until,
                lambda: (
                    {operator.status(each)["cluster_version"] for each in range(3)}
                    == {CLUSTER_VERSION + 1}
                ),
                "the cluster version has advanced",
            )

        assert operator.execute(0, "REVERSE", "word") == 3
        assert operator.execute(2, "GET", "word") == b"cba"
        operator.fill()

        # Rollback is rejected now, with the node's data and with an empty directory.
        message = (
            f"raftcache serve: n3 runs release {RELEASES[CLUSTER_VERSION]}, but this cluster"
            " requires 99.1"
        )
        operator.stop(2)
        assert operator.rollback_error(2).startswith(message)
        shutil.rmtree(operator.data / "n3")
        assert operator.rollback_error(2).startswith(message)
        operator.start(2, NEW)
        assert missing(cluster.urls[2], operator.written) == []
        assert operator.execute(2, "GET", "jobs:2") == b"protected later"
        operator.assert_no_mismatch()


@pytest.mark.e2e
@BOTH_MODES
async def test_incompatible_build_stops_the_upgrade(
    memory: bool, tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    constant = "\nENTRY_BYTES: Final = "
    change = Hunk("raftcache/cache/keyspace/store.py", constant, f"{constant}12 + ")
    operator = Operator(new_release(tmp_path, change), http, memory=memory, settings=SMALL)
    with operator.cluster as cluster:
        cluster.wait_until_ready()
        operator.fill()
        code, output = operator.install(0, NEW)
        assert code == 1
        assert f"Releases {OLD} and {NEW} computed different states" in output
        assert "replica repaired" in cluster.nodes[0].log.read_text()
        for url in cluster.urls:
            assert is_ready(url)
            async with http.get(f"{url}/readyz?compared=true") as response:
                assert "different states" in (await response.json())["detail"]
        assert operator.install(0, OLD)[0] == 0
        assert missing(cluster.urls[0], operator.written) == []


@pytest.mark.nightly
@BOTH_MODES
async def test_baseline_is_upgraded_and_rolled_back(
    memory: bool, baseline: Path, tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    operator = Operator(new_release(tmp_path), http, baseline, memory=memory, settings=SMALL)
    with operator.cluster as cluster:
        cluster.wait_until_ready()
        operator.fill()
        if operator.status(0)["cluster_version"] == CLUSTER_VERSION:
            steps = [*itertools.product((NEW, OLD), range(3))]
        else:  # the last node raises the cluster version, which rules out a rollback
            steps = [*itertools.product((NEW, OLD, NEW), range(2)), (NEW, 2)]
        for release, position in steps:
            code, output = operator.install(position, release)
            assert code == 0, f"{output}\nSee docs/development/formats.md."
            assert all(group["verified_index"] for group in operator.status(position)["groups"])
            assert missing(cluster.urls[position], operator.written) == []
            operator.assert_no_mismatch()


@pytest.mark.nightly
async def test_full_baseline_evicts_nothing_and_then_holds_more_keys(
    baseline: Path, tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    operator = Operator(new_release(tmp_path), http, baseline, settings=SMALL)

    def total(field: str) -> int:
        return sum(group[field] for group in operator.status(0)["groups"])

    def write(prefix: str, count: int) -> None:
        with operator.client(0) as client, client.pipeline(transaction=False) as pipeline:
            for number in range(count):
                pipeline.set(f"{prefix}:{number:016}", bytes(50), ex=3600)
            pipeline.execute()

    with operator.cluster as cluster:
        cluster.wait_until_ready()
        old_bytes = entry_bytes_at(operator.status(0)["cluster_version"])
        if old_bytes == ENTRY_BYTES:
            pytest.skip("the baseline already has the current charge")
        write("old", 60_000)
        assert all(group["evictions"] for group in operator.status(0)["groups"])
        for position in range(2):
            operator.stop(position)
            operator.start(position, NEW)
            assert operator.check()[0] == 0
        keys = total("entries")
        assert total("bytes") == keys * (old_bytes + 70)
        operator.stop(2)
        operator.start(2, NEW)
        wait_until(lambda: total("bytes") == keys * (ENTRY_BYTES + 70), "the charge has fallen")
        write("new", keys // 5)
        assert total("entries") == keys + keys // 5
        operator.assert_no_mismatch()
