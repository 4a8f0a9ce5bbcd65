"""Clusters of raftcache, etcd and Valkey on loopback. Each runs until its ``ExitStack`` closes."""

import contextlib
import dataclasses
import json
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

import redis

from raftcache.cli.demo import NEAR_CACHE_PREFIX
from raftcache.config.memory import MIN_BOUND_BYTES, capacity_bytes
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, NodeProcess, cluster_status
from raftcache.testing.ports import HOST, free_ports
from raftcache.tools.loadgen.load import parse_address

from . import prerequisites
from .delay import delayed
from .stats import BenchmarkError

START_TIMEOUT_S = 30.0
DEFAULTS = ClusterSpec(port=0, settings={"groups": None, "max_memory": "512mb"})
"""The settings of ``raftcache serve`` without a cgroup, in place of those of the demo."""
NEAR_CACHE = dataclasses.replace(
    DEFAULTS, settings={**DEFAULTS.settings, "near_cache_prefixes": NEAR_CACHE_PREFIX}
)
VALKEY_CAPACITY = capacity_bytes(MIN_BOUND_BYTES)


@dataclasses.dataclass(frozen=True)
class System:
    protocol: str
    pids: Sequence[int]
    ports: Callable[[], Sequence[int]]
    """Returns the ports that serve clients, starting with the leader's."""
    needs_wait: bool = False
    """Whether a write is replicated before its reply only if ``WAIT`` follows it."""


def wait_for(
    description: str, condition: Callable[[], object], timeout_s: float = START_TIMEOUT_S
) -> None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, KeyError, redis.ConnectionError):
            if condition():
                return
        time.sleep(0.05)
    raise BenchmarkError(f"timed out after {timeout_s:.0f} s waiting for {description}")


def group_leaders(cluster: LocalCluster) -> list[str]:
    status = cluster_status(cluster.urls[0]) or cluster.wait_until_ready()
    return [group["leader"] for group in status["placement"]]


def leader_first(cluster: LocalCluster) -> list[NodeProcess]:
    """Return the nodes, starting with the one that leads the most groups."""
    leaders = group_leaders(cluster)
    return sorted(cluster.nodes, key=lambda node: -leaders.count(node.id))


def start_raftcache(
    stack: ExitStack,
    round_trip_ms: float = 0,
    protocol: str = "resp",
    path: str = "",
    **settings: str,
) -> System:
    """Start three nodes, from the checkout at ``path`` if one is given."""
    spec = dataclasses.replace(
        DEFAULTS,
        memory=settings.pop("memory", "") == "true",
        settings={**DEFAULTS.settings, **settings},
        environment={"PYTHONPATH": str(Path(path).resolve())} if path else {},
        peer_address=lambda _, __, to: f"{HOST}:{delayed(parse_address(to)[1], round_trip_ms)}",
    )
    cluster = stack.enter_context(LocalCluster(spec))
    stack.callback(cluster.kill)
    cluster.wait_until_ready()

    def ports() -> list[int]:
        nodes = leader_first(cluster)
        return [parse_address(node.url if protocol == "http" else node.resp)[1] for node in nodes]

    return System(protocol, cluster.pids, ports)


def spawn(stack: ExitStack, program: str, options: str) -> int:
    """Start a server in a temporary directory. The kernel kills it if this process crashes."""
    process = subprocess.Popen(
        ["setpriv", "--pdeathsig", "KILL", program, *options.split()],
        cwd=stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    return process.pid


def start_etcd(stack: ExitStack, round_trip_ms: float = 0, program: str = "") -> System:
    """Start three members with default settings."""
    ports = free_ports(3)
    peers = free_ports(3)
    url = f"http://{HOST}:{{}}".format
    advertised = {peer: url(delayed(peer, round_trip_ms)) for peer in peers}
    members = ",".join(f"{peer}={address}" for peer, address in advertised.items())
    pids = [
        spawn(
            stack,
            program or prerequisites.program("etcd"),
            f"""--name={peer} --initial-cluster={members} --log-level=error
            --listen-client-urls={url(port)} --advertise-client-urls={url(port)}
            --listen-peer-urls={url(peer)} --initial-advertise-peer-urls={advertised[peer]}""",
        )
        for port, peer in zip(ports, peers, strict=True)
    ]

    def follows(port: int) -> bool:
        with contextlib.closing(HTTPConnection(HOST, port, START_TIMEOUT_S)) as connection:
            connection.request("POST", "/v3/maintenance/status", b"{}")
            status = json.load(connection.getresponse())
        return status["leader"] != status["header"]["member_id"]

    wait_for("etcd to elect a leader", lambda: sum(map(follows, ports)) == 2)
    return System("grpc", pids, lambda: sorted(ports, key=follows))


def start_valkey(
    stack: ExitStack, round_trip_ms: float = 0, program: str = "", replicas: int = 2
) -> System:
    """Start a primary and replicas that sync every write, or a single server in memory."""
    ports = free_ports(1 + replicas)
    pids = []
    for port in ports:
        options = f"--bind {HOST} --port {port} --save"
        if replicas:
            options += f""" --appendonly yes --appendfsync always --repl-diskless-sync-delay 0
                --maxmemory {VALKEY_CAPACITY} --maxmemory-policy allkeys-lru"""
        if pids:
            options += f" --replicaof {HOST} {delayed(ports[0], round_trip_ms)}"
        pids.append(spawn(stack, program or prerequisites.program("valkey-server"), options))
    with redis.Redis(HOST, ports[0], retry=None) as client:
        wait_for(
            "Valkey", lambda: client.set("ready", 1) and client.wait(replicas, 100) == replicas
        )
    return System("resp", pids, lambda: ports[:1], needs_wait=replicas > 0)
