"""etcd, over its HTTP gateway.

Its own clients use gRPC, which costs it less: the gateway turns every JSON request into a gRPC call
to itself. But Debian has no package of a gRPC load generator for etcd. ``notes`` says so next to
the figures.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from measuring.controls import run_control
from measuring.wire import WireRunning

from jepsen_like.controls import etcd
from jepsen_like.live.system import Options
from peers import Peer, PeerError, Running, Setup, output_of
from raftcache.tools.loadgen.protocols import Dialect, HttpClient, http_message

SHARED_MEMORY = Path("/dev/shm")
FLAGS = {
    "quota-backend-bytes": str(8 * 1024**3),
    "log-level": "error",
    # etcd's defaults. The control uses shorter timeouts.
    "heartbeat-interval": "100",
    "election-timeout": "1000",
}
_KEY = "a2V5Onh4e{}A=="
"""A key of 16 bytes in base64, without the twelve digits of its number, which are valid base64
themselves."""


class GatewayClient(HttpClient):
    """Recognizes a key that does not exist: the response has no ``kvs``, and its status is 200."""

    def found(self, data: bytes, head: int, end: int) -> bool:
        return not self._run.only_reads or data.find(b'"kvs"', head, end) >= 0


def request(op: str, number: str, value: bytes) -> bytes:
    """A request: ``/v3/kv/range``, which is linearizable by default, or ``/v3/kv/put``."""
    key = _KEY.format(number)
    if op == "get":
        return http_message("POST", "/v3/kv/range", json.dumps({"key": key}).encode())
    if op != "set":
        raise PeerError(f"etcd: no workload {op!r} here")
    put = {"key": key, "value": base64.b64encode(value).decode()}
    return http_message("POST", "/v3/kv/put", json.dumps(put).encode())


GATEWAY = Dialect(GatewayClient, request)


class Etcd(Peer):
    """A cluster of three members."""

    name = "etcd"
    about = "three members, JSON over its HTTP gateway, keep-alive connections"
    programs = ("etcd",)
    packages = ("etcd-server",)

    def version(self) -> str:
        return output_of("etcd", "--version").rpartition(" ")[2]

    def notes(self, setup: Setup) -> Sequence[str]:
        return (
            "Measured through its HTTP gateway, which costs it CPU time that gRPC clients save.",
            "The gateway takes no pipelines.",
            "fsync before every acknowledgement."
            if setup.durable
            else "It knows no mode without a disk: its files are in shared memory (tmpfs).",
        )

    @contextmanager
    def start(self, setup: Setup) -> Iterator[Running]:
        parent = setup.directory if setup.durable else SHARED_MEMORY
        with (
            TemporaryDirectory(prefix="raftcache-etcd-", dir=parent) as data,
            run_control(etcd.Etcd, Options(settings=FLAGS), Path(data), "client") as cluster,
        ):
            yield WireRunning(cluster.pids, cluster.leader_first, GATEWAY, pipelines=False)


PEERS: list[Peer] = [Etcd()]
