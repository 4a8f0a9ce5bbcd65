"""raftcache, measured over RESP and HTTP."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import ClassVar

from measuring.wire import Address, SocketSystem

from raftcache.cli.demo import NEAR_CACHE_PREFIX
from raftcache.testing.local_cluster import (
    ClusterSpec,
    LocalCluster,
    LocalClusterError,
    cluster_status,
)
from raftcache.testing.ports import PortsError
from raftcache.tools.loadgen.protocols import DIALECTS
from systems import ComparedSystem, ComparedSystemError, RunningSystem, SystemSetup

MAX_MEMORY = "2gb"
DEMO = ClusterSpec(port=0, settings={"near_cache_prefixes": NEAR_CACHE_PREFIX})
"""The configuration of ``make demo``, on free ports."""
ONE_GROUP = ClusterSpec(groups=1, port=0, settings={"max_memory": MAX_MEMORY})


class Raftcache(ComparedSystem):
    """raftcache over the Redis protocol."""

    name = "raftcache"
    description = "three nodes, Redis protocol"
    protocol: ClassVar[str] = "resp"
    redis_benchmark: ClassVar[Sequence[str]] = ("set", "get")
    pipelines: ClassVar[bool] = True
    environment: ClassVar[Mapping[str, str]] = {}

    def version(self) -> str:
        return version("raftcache")

    def notes(self, setup: SystemSetup) -> Sequence[str]:
        if setup.durable:
            return (
                "Each write is synced with fdatasync on a majority of the nodes before it is"
                " acknowledged.",
            )
        return ("In memory; a restarted node recovers its state from a majority.",)

    @contextmanager
    def start(self, setup: SystemSetup) -> Iterator[RunningSystem]:
        plan = dataclasses.replace(
            ONE_GROUP if setup.groups else DEMO,
            groups=setup.groups or None,
            directory=setup.directory,
            memory=not setup.durable,
            environment=dict(self.environment),
        )
        try:
            with LocalCluster(plan) as cluster:
                cluster.wait_until_ready()
                yield SocketSystem(
                    cluster.pids,
                    lambda: leader_first(cluster, self.protocol),
                    DIALECTS[self.protocol],
                    pipelines=self.pipelines,
                    redis_benchmark=self.redis_benchmark,
                )
        except (LocalClusterError, PortsError) as error:
            raise ComparedSystemError(f"raftcache: {error}") from error


class RaftcachePython(Raftcache):
    """raftcache without the C extension."""

    name = "raftcache-python"
    description = "three nodes, Redis protocol, pure Python (RAFTCACHE_PURE_PYTHON=1)"
    environment: ClassVar[Mapping[str, str]] = {"RAFTCACHE_PURE_PYTHON": "1"}


class RaftcacheHttp(Raftcache):
    """raftcache over HTTP."""

    name = "raftcache-http"
    description = "three nodes, HTTP API"
    protocol = "http"
    redis_benchmark = ()
    pipelines = False

    def notes(self, setup: SystemSetup) -> Sequence[str]:
        return (*super().notes(setup), "The HTTP API uses batch requests instead of pipelining.")


def checkout_environment(path: str) -> dict[str, str]:
    """Return environment variables that make nodes import ``raftcache`` from ``path``."""
    return {"PYTHONPATH": str(Path(path).resolve()), "PYTHONSAFEPATH": "1"}


def leader_first(cluster: LocalCluster, protocol: str) -> list[Address]:
    """Return the addresses of all nodes, starting with the node that leads the most groups."""
    status = cluster_status(cluster.urls[0])
    if status is None:
        raise ComparedSystemError("raftcache: a node is not responding")
    leaders = [group["leader"] for group in status["groups"]]
    nodes = sorted(cluster.nodes, key=lambda node: -leaders.count(node.id))
    endpoints = [
        {"resp": node.resp, "memcached": node.memcached, "http": node.url}[protocol]
        for node in nodes
    ]
    parts = [endpoint.removeprefix("http://").rpartition(":") for endpoint in endpoints]
    return [(host, int(port)) for host, _, port in parts]


SYSTEMS: list[ComparedSystem] = [Raftcache(), RaftcachePython(), RaftcacheHttp()]
