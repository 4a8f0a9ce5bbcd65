"""Rolling upgrade to a release with the next cluster version."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import redis

import raftcache
from raftcache.runtime.cluster_version import CLUSTER_VERSION, RELEASES
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status, is_ready
from tests.support.processes.cluster import Writer, missing
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

OLD, NEW = raftcache.__version__, "99.1.0"
REPORTS_S = 1.0
"""Several times as long as the controller needs to raise the cluster version."""
NEW_COMMAND = f"""
from raftcache.compat.redis.commands import CommandSpec, StringUpdate


@CommandSpec(
    "string", "reverse", 2, "write", bytes, summary="", cluster_version={CLUSTER_VERSION + 1}
)
def reverse(value, args):
    return StringUpdate(len(value), value[::-1])
"""
"""A write command that replicas with the old release could not apply."""
SCRIPT = "return redis.call('REVERSE', KEYS[1])"


def next_release(directory: Path) -> Path:
    """Copy the package into ``directory`` as a release with the next cluster version and a new
    command.
    """
    package = directory / "raftcache"
    shutil.copytree(Path(raftcache.__file__).parent, package)
    for file, old, new in (
        ("__init__.py", f'"{OLD}"', f'"{NEW}"'),
        (
            "runtime/cluster_version.py",
            "RELEASES: Final = {",
            f'RELEASES: Final = {{{CLUSTER_VERSION + 1}: "99.1", ',
        ),
    ):
        text = (package / file).read_text()
        assert text.count(old) == 1
        (package / file).write_text(text.replace(old, new))
    (package / "compat/redis/commands" / "next_release.py").write_text(NEW_COMMAND)
    return directory


class Operator:
    """Driver that stops and starts the nodes of a cluster, initially on the old release."""

    def __init__(self, directory: Path, http: aiohttp.ClientSession) -> None:
        self._paths = {OLD: Path(raftcache.__file__).parents[1], NEW: next_release(directory)}
        self._environment = {"PYTHONPATH": str(self._paths[OLD]), "PYTHONSAFEPATH": "1"}
        self._http = http
        self.data = directory / "data"
        self.cluster = LocalCluster(
            ClusterSpec(
                nodes=3, groups=3, port=0, directory=self.data, environment=self._environment
            )
        )
        self.written: dict[str, str] = {}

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

    def execute(self, position: int, *arguments: str) -> Any:
        """Send a Redis command to a node and return the reply."""
        with redis.Redis.from_url(f"redis://{self.cluster.resp[position]}") as client:
            return client.execute_command(*arguments)

    @contextlib.asynccontextmanager
    async def writing(self, *positions: int) -> AsyncIterator[None]:
        """Write through the given nodes for the duration of the block, and assert that no write
        fails.
        """
        writers = [
            Writer(self._http, [self.cluster.urls[each]], f"{len(self.written)}-{each}")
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

    def rollback_error(self, position: int) -> str:
        """Start a node with the old release, assert that it exits, and return its last log line."""
        self.launch(position, OLD)
        node = self.cluster.nodes[position]
        assert node.process.wait(60) == 1
        return node.log.read_text().splitlines()[-1]


async def test_rolling_upgrade_allows_rollback_until_version_advances(
    tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    operator = Operator(tmp_path, http)
    with operator.cluster as cluster:
        cluster.wait_until_ready()
        await operator.restart(0, NEW)
        await operator.restart(1, NEW)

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

        # Rollback is rejected now, with the node's data and with an empty directory.
        message = (
            f"raftcache serve: n3 runs release {RELEASES[CLUSTER_VERSION]}, but this cluster"
            " requires 99.1"
        )
        operator.stop(2)
        assert operator.rollback_error(2) == message
        shutil.rmtree(operator.data / "n3")
        assert operator.rollback_error(2) == message
        operator.start(2, NEW)
        assert missing(cluster.urls[2], operator.written) == []
