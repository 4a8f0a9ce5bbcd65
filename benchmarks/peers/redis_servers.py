"""Redis: a primary with two replicas and WAIT, and one server alone.

Every pipeline of writes ends with ``WAIT 1``, so that two of three servers have what was
acknowledged. That is no consensus: when a primary is cut off and a replica takes its place,
acknowledged writes are lost, and reads at the old primary are stale. The single server shows what
the machine can do without replication.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import hiredis
from measuring.controls import Control, run_control
from measuring.wire import WireRunning

from jepsen_like.controls.redis_replicated import RedisServers
from jepsen_like.live.system import Options
from peers import Peer, Running, Setup, output_of
from raftcache.tools.loadgen.protocols import (
    DIALECTS,
    Dialect,
    RespClient,
    resp_command,
    resp_request,
)

WAIT_TIMEOUT_MS = 5_000


class WaitingClient(RespClient):
    """A client whose pipelines of writes end with a WAIT that has to reach a replica."""

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        run = self._run
        closing = run.replies > run.depth
        while (reply := self._reader.gets()) is not False:
            if reply is None:
                self.missed()
            elif isinstance(reply, hiredis.ReplyError):
                self.failed(str(reply))
            elif closing and self._left == 1 and not reply:
                self.failed("WAIT: no replica has it")
            self.answered()


def closing(workload: str) -> bytes:
    """The end of a pipeline: WAIT after writes, nothing after reads."""
    if workload == "get":
        return b""
    return resp_command(b"WAIT", b"1", b"%d" % WAIT_TIMEOUT_MS)


WAIT_DIALECT = Dialect(WaitingClient, resp_request, closing, fill_pipeline=64)


def run_redis(setup: Setup, nodes: int) -> AbstractContextManager[Control]:
    """Return a context that runs a primary and ``nodes - 1`` replicas."""
    options = Options(nodes=nodes, durable=setup.durable)
    return run_control(RedisServers, options, setup.directory, "redis")


class Redis(Peer):
    """One server without replicas."""

    name = "redis-alone"
    about = "one Redis server, not replicated: what the machine gives at best"
    linearizable = False
    programs = ("redis-server",)
    packages = ("redis-server",)

    def version(self) -> str:
        words = output_of("redis-server", "--version").split()
        return next((word[2:] for word in words if word.startswith("v=")), "")

    def notes(self, setup: Setup) -> Sequence[str]:
        kept = "appendfsync always." if setup.durable else "Nothing kept on disk."
        return ("Not replicated: a server that dies takes what it had.", kept)

    @contextmanager
    def start(self, setup: Setup) -> Iterator[Running]:
        with run_redis(setup, nodes=1) as redis:
            yield WireRunning(
                redis.pids, redis.leader_first, DIALECTS["resp"], redis_benchmark=("set", "get")
            )


class RedisWait(Redis):
    """A primary and two replicas."""

    name = "redis-wait"
    about = "Redis, a primary with two replicas, WAIT 1 after every write (or pipeline of writes)"

    def notes(self, setup: Setup) -> Sequence[str]:
        return (
            "WAIT is no consensus: a failover can lose acknowledged writes, and reads are the"
            " primary's own, which nobody confirms.",
            "appendfsync always on all three." if setup.durable else "Nothing kept on disk.",
            "redis-benchmark cannot send WAIT, so that it measures reads only.",
        )

    @contextmanager
    def start(self, setup: Setup) -> Iterator[Running]:
        with run_redis(setup, nodes=3) as redis:
            yield WireRunning(
                redis.pids, lambda: redis.leader_first()[:1], WAIT_DIALECT, redis_benchmark=("get",)
            )


PEERS: list[Peer] = [RedisWait(), Redis()]
