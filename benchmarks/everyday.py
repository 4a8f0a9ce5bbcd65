"""Benchmark common application workloads against Redis and memcached.

    python benchmarks/everyday.py [--only incr,lock] [--rounds 5] [--seconds 1] [--path ../old]

These deployments run concurrently and are measured in interleaved rounds:

- the ``make demo`` configuration, with clients connected to all nodes
- three raftcache nodes with one in-memory group, with clients connected to the leader
- a Redis primary with two replicas, on disk and in memory, with ``WAIT 1`` after writes
- standalone Redis and, for its protocol, standalone memcached, both in memory

Prints requests per second and the CPU time per request summed over all nodes, with and without
pipelining. With ``--jobs``, it runs job queue libraries instead, which do not send ``WAIT``.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import itertools
import json
import random
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import redis
import uvloop
from measuring import labels, machine
from measuring.servers import HOST, Servers, send_request
from measuring.stats import RunResult, Runs, interleave, print_tables
from measuring.wire import Address
from redis.lock import Lock
from systems import ComparedSystemError, SystemSetup
from systems.raftcache_nodes import DEMO, ONE_GROUP, checkout_environment, leader_first
from systems.redis_servers import WaitClient, pipeline_trailer, run_redis

from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import free_ports
from raftcache.tools.loadgen.load import run_load
from raftcache.tools.loadgen.protocols import (
    HttpClient,
    LoadClient,
    LoadRun,
    RespClient,
    http_message,
)
from raftcache.tools.loadgen.protocols import resp_command as command

sys.path.append(str(Path(__file__).parents[1]))
from tests.support.clients.runner import command_for

JOB_PROGRAMS = {
    "BullMQ": ("bullmq.mjs", 2000),
    "Celery": ("celery_tasks.py", 200),
    "RQ": ("rq_jobs.py", 100),
}
"""The program in ``jobs`` for each library, and the number of jobs per measurement.

A program takes a port and that number. It prints a line before the first job and after the last.
"""
JOB_TIMEOUT_S = 60.0
KEYS = 10_000
COLLECTIONS = 1000
"""Number of preloaded hashes, sets and sorted sets. Each has 10 elements."""
VALUE = b"x" * 100
LARGE_VALUE = b"x" * 50_000
LARGE_KEYS = 1000
PREGENERATED_REQUESTS = 40_000
"""Number of requests generated in advance for each workload, across all clients."""
PREGENERATED_BYTES = 50_000_000
"""Size limit for the requests that are generated in advance.

Workloads with large requests get fewer of them.
"""
PIPELINE_DEPTH = 16
"""Number of requests per pipeline."""
PRELOAD_BATCH_SIZE = 1000
BATCH_SIZE = 100
"""Number of operations per ``/v1/batch`` request."""

RequestFactory = Callable[[bytes], Sequence[bytes]]


class MemcachedClient(LoadClient):
    """Client for the memcached text protocol. Values must not contain line breaks."""

    _partial_line = b""

    def data_received(self, data: bytes) -> None:
        lines = (self._partial_line + data).split(b"\r\n")
        self._partial_line = lines.pop()
        for line in lines:
            if line in (b"STORED", b"END"):
                self.on_reply()
            elif not line.startswith((b"VALUE", b"x")):
                self.record_error(line.decode("latin-1"))


CLIENTS: Mapping[str, type[LoadClient]] = {
    "resp": RespClient,
    "memcached": MemcachedClient,
    "http": HttpClient,
}


@dataclasses.dataclass(frozen=True)
class CommandLoad:
    """A named workload.

    ``requests(key)`` returns a sequence of requests for one client. The client waits for
    ``replies`` replies to each request before it sends the next.
    """

    name: str
    requests: RequestFactory
    replies: int = 1
    protocol: str = "resp"
    pipeline: int = 1
    read_only: bool = False

    @property
    def title(self) -> str:
        """The name, followed by the pipeline depth if it exceeds 1."""
        return self.name + (f", pipeline {self.pipeline}" if self.pipeline > 1 else "")

    @functools.cached_property
    def _encoded(self) -> list[bytes]:
        """Requests generated in advance, so that generating them does not affect a measurement."""
        encoded: list[bytes] = []
        size = 0
        while len(encoded) < PREGENERATED_REQUESTS and size < PREGENERATED_BYTES:
            requests = self.requests(b"k:%d" % random.randrange(KEYS))
            encoded += requests
            size += sum(map(len, requests))
        return encoded

    def request_streams(self, clients: int, trailer: bytes) -> Iterator[Iterator[bytes]]:
        """Yield an endless stream of pipelines for each client. ``trailer`` ends each pipeline."""
        source = itertools.cycle(self._encoded)
        size = max(1, len(self._encoded) // clients // PIPELINE_DEPTH) * PIPELINE_DEPTH
        for _ in range(clients):
            yield itertools.cycle(
                [
                    b"".join(itertools.islice(source, self.pipeline)) + trailer
                    for _ in range(size // self.pipeline)
                ]
            )


def multi_key_command(
    *args: bytes, value: Sequence[bytes] = (), key_range: int = KEYS
) -> RequestFactory:
    """Return a request factory for a command with 10 random keys, each followed by ``value``.

    Keys are drawn from the first ``key_range`` keys.
    """

    def build(_: bytes) -> list[bytes]:
        keys = [b"k:%d" % random.randrange(key_range) for _ in range(10)]
        return [command(*args, *(arg for key in keys for arg in (key, *value)))]

    return build


def lock_commands(key: bytes) -> list[bytes]:
    """Return the commands that redis-py's ``Lock`` sends to acquire and release a lock."""
    name, token = b"lock:%d" % random.getrandbits(40), b"%032x" % random.getrandbits(128)
    return [
        command(b"SET", name, token, b"NX", b"PX", b"10000"),
        command(b"EVALSHA", RELEASE_SCRIPT_SHA.encode(), b"1", name, token),
    ]


def transaction(first: bytes, second: bytes) -> list[bytes]:
    """Return a ``MULTI``/``EXEC`` transaction with two ``SET`` commands as a single request."""
    sets = (command(b"SET", key, VALUE) for key in (first, second))
    return [b"".join((command(b"MULTI"), *sets, command(b"EXEC")))]


@functools.cache
def batches(op: str) -> list[bytes]:
    """Return 200 ``/v1/batch`` requests that perform ``op`` on random keys.

    The list is cached and shared to save memory, because each request takes up to 15 kB.
    """
    value = {"value": VALUE.decode()} if op == "set" else {}
    headers = {"Content-Type": "application/json"}
    requests = []
    for _ in range(200):
        keys = (f"k:{random.randrange(KEYS)}" for _ in range(BATCH_SIZE))
        body = json.dumps([{"op": op, "key": key, **value} for key in keys]).encode()
        requests.append(http_message("POST", "/v1/batch", body, headers))
    return requests


def collection_command(text: str) -> RequestFactory:
    """Return a request factory for a command in which ``{key}``, ``{member}`` and ``{score}`` stand
    for random numbers.
    """

    def build(_: bytes) -> list[bytes]:
        key, member, score = map(random.randrange, (COLLECTIONS, 10, 10**6))
        return [command(*text.format(key=key, member=member, score=score).encode().split())]

    return build


RATE_LIMIT_SCRIPT = """local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return count"""
RATE_LIMIT_SHA = redis.Redis().register_script(RATE_LIMIT_SCRIPT).sha.encode()
RELEASE_SCRIPT_SHA = redis.Redis().register_script(Lock.LUA_RELEASE_SCRIPT).sha
LOADS = [
    CommandLoad("SET", lambda key: [command(b"SET", key, VALUE)]),
    CommandLoad("GET", lambda key: [command(b"GET", key)], read_only=True),
    CommandLoad("SET EX", lambda key: [command(b"SET", key, VALUE, b"EX", b"60")]),
    CommandLoad(
        "SET of 50 KB",
        lambda _: [command(b"SET", b"large:%d" % random.randrange(LARGE_KEYS), LARGE_VALUE)],
    ),
    CommandLoad("SET NX EX", lambda key: [command(b"SET", b"n" + key, VALUE, b"NX", b"EX", b"1")]),
    CommandLoad("INCR", lambda key: [command(b"INCR", b"n:" + key)]),
    CommandLoad(
        "SET, DEL", lambda key: [command(b"SET", b"d" + key, VALUE), command(b"DEL", b"d" + key)]
    ),
    CommandLoad("EXPIRE", lambda key: [command(b"EXPIRE", key, b"1000")]),
    CommandLoad("TTL", lambda key: [command(b"TTL", key)], read_only=True),
    CommandLoad("MGET of 10", multi_key_command(b"MGET"), read_only=True),
    CommandLoad(
        "MGET of 10, half missing", multi_key_command(b"MGET", key_range=2 * KEYS), read_only=True
    ),
    CommandLoad(
        "90% MGET, 10% SET",
        lambda key: (
            multi_key_command(b"MGET")(key)
            if random.random() < 0.9
            else [command(b"SET", key, VALUE)]
        ),
    ),
    CommandLoad("MSET of 10", multi_key_command(b"MSET", value=[VALUE])),
    CommandLoad(
        "90% GET, 10% SET",
        lambda key: [
            command(b"GET", key) if random.random() < 0.9 else command(b"SET", key, VALUE)
        ],
    ),
    CommandLoad(
        "INCR + EXPIRE",
        lambda key: [command(b"INCR", b"r:" + key) + command(b"EXPIRE", b"r:" + key, b"60")],
        replies=2,
    ),
    CommandLoad("HSET", lambda key: [command(b"HSET", b"h" + key[:5], key, VALUE[:20])]),
    CommandLoad("HGET", lambda key: [command(b"HGET", b"h" + key[:5], key)], read_only=True),
    CommandLoad(
        "LPUSH, RPOP", lambda key: [command(b"LPUSH", b"q", VALUE), command(b"RPOP", b"q")]
    ),
    CommandLoad("SADD", lambda key: [command(b"SADD", b"s" + key[:5], key)]),
    CommandLoad("ZADD", lambda key: [command(b"ZADD", b"z", b"%d" % random.getrandbits(40), key)]),
    CommandLoad("XADD", lambda key: [command(*b"XADD x MAXLEN ~ 10000 * f".split(), VALUE)]),
    CommandLoad("HINCRBY", collection_command("HINCRBY hash:{key} {member} 1")),
    CommandLoad("ZADD GT", collection_command("ZADD zset:{key} GT {score} {member}")),
    CommandLoad("HGETALL", collection_command("HGETALL hash:{key}"), read_only=True),
    CommandLoad("ZRANGE", collection_command("ZRANGE zset:{key} 0 9"), read_only=True),
    CommandLoad("SISMEMBER", collection_command("SISMEMBER set:{key} {member}"), read_only=True),
    CommandLoad(
        "Rate-limit script",
        lambda key: [command(b"EVALSHA", RATE_LIMIT_SHA, b"1", b"limit:" + key, b"1000")],
    ),
    CommandLoad("Lock and release", lock_commands),
    CommandLoad("MULTI, one group", lambda key: transaction(key, b"{%b}2" % key), replies=4),
    CommandLoad(
        "MULTI, any groups",
        lambda key: transaction(key, b"k:%d" % random.randrange(KEYS)),
        replies=4,
    ),
    CommandLoad(
        "memcached set",
        lambda key: [b"set %b 0 0 %d\r\n%b\r\n" % (key, len(VALUE), VALUE)],
        protocol="memcached",
    ),
    CommandLoad("memcached get", lambda key: [b"get %b\r\n" % key], protocol="memcached"),
    CommandLoad(
        "HTTP PUT",
        lambda key: [http_message("PUT", f"/v1/keys/{key.decode()}", VALUE)],
        protocol="http",
    ),
    CommandLoad(
        "HTTP PUT ?ttl=",
        lambda key: [http_message("PUT", f"/v1/keys/{key.decode()}?ttl=60s", VALUE)],
        protocol="http",
    ),
    CommandLoad(
        "HTTP GET", lambda key: [http_message("GET", f"/v1/keys/{key.decode()}")], protocol="http"
    ),
    CommandLoad(
        f"HTTP batch of {BATCH_SIZE} sets",
        lambda _: [random.choice(batches("set"))],
        protocol="http",
    ),
    CommandLoad(
        f"HTTP batch of {BATCH_SIZE} gets",
        lambda _: [random.choice(batches("get"))],
        protocol="http",
    ),
]


@dataclasses.dataclass
class Deployment:
    """A deployment under test: its processes and its addresses for each protocol."""

    pids: Sequence[int]
    addresses: Callable[[str], Sequence[Address]]
    protocols: Sequence[str] = ("resp",)
    waits: bool = False
    """Whether each pipeline that writes ends with ``WAIT 1``."""

    def fill(self) -> None:
        """Preload all keys and scripts."""
        host, port = self.addresses("resp")[0]
        with redis.Redis(host, port) as client:
            client.script_load(Lock.LUA_RELEASE_SCRIPT)
            client.script_load(RATE_LIMIT_SCRIPT)
            elements, pipeline = {str(n): n for n in range(10)}, client.pipeline(transaction=False)
            for number in range(COLLECTIONS):
                pipeline.hset(f"hash:{number}", mapping=elements)
                pipeline.sadd(f"set:{number}", *elements)
                pipeline.zadd(f"zset:{number}", elements)
            pipeline.execute()
            for first in range(0, KEYS, PRELOAD_BATCH_SIZE):
                client.mset({f"k:{n}": VALUE for n in range(first, first + PRELOAD_BATCH_SIZE)})

    def run(self, load: CommandLoad, clients: int, seconds: float) -> RunResult:
        """Warm up with ``load`` for 20% of ``seconds``, and then measure it."""
        trailer = pipeline_trailer("set") if self.waits and not load.read_only else b""
        streams = iter([*load.request_streams(clients, trailer)])
        client_class = WaitClient if trailer else CLIENTS[load.protocol]

        def client(run: LoadRun) -> LoadClient:
            connection = client_class(run)
            connection.next_request = next(streams).__next__
            return connection

        def sample_cpu(phase: str, *_: object) -> None:
            cpu_s[phase] = machine.cpu_seconds(self.pids)

        cpu_s: dict[str, float] = {}
        run = LoadRun(iter(()), load.pipeline, load.pipeline * load.replies + bool(trailer))
        addresses = self.addresses(load.protocol)
        report = uvloop.run(
            run_load(client, addresses, run, clients, seconds, seconds / 5, sample_cpu)
        )
        if not (count := report.latencies.count):
            raise ComparedSystemError(report.first_error or f"no reply within {seconds} s")
        cpu_us = (cpu_s["measuring"] - cpu_s["warm-up"]) * 1e6 / count
        return {**report.summary(), "server_cpu_us_per_op": cpu_us}

    def run_jobs(self, program: Sequence[str | Path], jobs: int) -> RunResult:
        """Run a command from ``job_command``. Each job counts as one operation."""
        _, port = self.addresses("resp")[0]
        with subprocess.Popen([*program, str(port), str(jobs)], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            limit = threading.Timer(JOB_TIMEOUT_S, process.kill)
            limit.start()
            try:
                process.stdout.readline()
                with machine.CpuMonitor(self.pids) as watch:
                    last_line = process.stdout.readline()
            finally:
                limit.cancel()
                process.kill()  # Celery takes seconds to shut down
        if last_line != b"done\n":
            raise ComparedSystemError(f"the program failed or took more than {JOB_TIMEOUT_S:.0f} s")
        cpu_us = watch.server_cpu_s * 1e6 / jobs
        return {"ops_per_s": jobs / watch.seconds, "server_cpu_us_per_op": cpu_us}


def job_command(library: str) -> list[str | Path]:
    """Install a library of ``JOB_PROGRAMS``, and return the command that runs its program.

    The command is valid until the next call.
    """
    program = Path(__file__).with_name("jobs") / JOB_PROGRAMS[library][0]
    return command_for(program, program.read_text())


def start_memcached(stack: contextlib.ExitStack) -> Deployment:
    """Start and preload a memcached server, which runs until ``stack`` is closed."""
    servers = stack.enter_context(Servers(Path(stack.enter_context(tempfile.TemporaryDirectory()))))
    (port,) = free_ports(1)
    servers.start("memcached", "-u", "nobody", "-l", HOST, "-p", str(port))
    preload = b"".join(
        b"set k:%d 0 0 %d noreply\r\n%b\r\n" % (n, len(VALUE), VALUE) for n in range(KEYS)
    )
    servers.wait(
        lambda: send_request(port, preload + b"version\r\n").startswith(b"VERSION"),
        "memcached to respond",
    )
    return Deployment(servers.pids, lambda _: [(HOST, port)], ("memcached",))


def start_deployments(stack: contextlib.ExitStack, path: str | None) -> dict[str, Deployment]:
    """Start and preload raftcache and Redis, which run until ``stack`` is closed."""
    environment = {} if path is None else checkout_environment(path)
    deployments = {}
    for name, spec, nodes in (
        (labels.DEMO, DEMO, 3),
        (labels.IN_MEMORY, dataclasses.replace(ONE_GROUP, memory=True), 1),
    ):
        cluster = stack.enter_context(
            LocalCluster(dataclasses.replace(spec, environment=environment))
        )
        cluster.wait_until_ready()
        deployments[name] = Deployment(
            cluster.pids,
            lambda protocol, cluster=cluster, nodes=nodes: leader_first(cluster, protocol)[:nodes],
            tuple(CLIENTS),
        )
    for name, durable, nodes in (
        (labels.WAIT_ON_DISK, True, 3),
        (labels.WAIT_IN_MEMORY, False, 3),
        (labels.REDIS, False, 1),
    ):
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers = stack.enter_context(run_redis(SystemSetup(directory, durable), nodes))
        primary = servers.leader_first()[:1]
        deployments[name] = Deployment(servers.pids, lambda _, x=primary: x, waits=nodes > 1)
    for deployment in deployments.values():
        deployment.fill()
    return deployments


def all_loads() -> dict[str, CommandLoad]:
    """Return every workload at every pipeline depth that its protocol supports, by title."""
    loads = [
        dataclasses.replace(load, pipeline=depth)
        for load in LOADS
        for depth in ((1,) if load.protocol == "http" else (1, PIPELINE_DEPTH))
    ]
    return {load.title: load for load in loads}


def measure(
    loads: Sequence[CommandLoad], rounds: int, seconds: float, clients: int, path: str | None = None
) -> Runs:
    """Run each of ``loads`` on the deployments that support its protocol."""
    with contextlib.ExitStack() as stack:
        deployments = start_deployments(stack, path)
        if any(load.protocol == "memcached" for load in loads):
            deployments["memcached"] = start_memcached(stack)
        plan = {
            load.title: {
                name: functools.partial(deployment.run, load, clients, seconds)
                for name, deployment in deployments.items()
                if load.protocol in deployment.protocols
            }
            for load in loads
        }
        return interleave(plan, rounds)


def measure_jobs(jobs: Mapping[str, int], rounds: int, path: str | None = None) -> Runs:
    """Run each library on all deployments. ``jobs`` gives the number of jobs for each library."""

    def run(deployment: Deployment, library: str) -> RunResult:
        return deployment.run_jobs(job_command(library), jobs[library])

    without_wait = {
        labels.WAIT_ON_DISK: labels.REPLICAS_ON_DISK,
        labels.WAIT_IN_MEMORY: labels.REPLICAS_IN_MEMORY,
    }
    with contextlib.ExitStack() as stack:
        deployments = start_deployments(stack, path)
        plan = {
            library: {
                without_wait.get(name, name): functools.partial(run, deployment, library)
                for name, deployment in deployments.items()
            }
            for library in jobs
        }
        return interleave(plan, rounds)


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument(
        "--only",
        default="",
        help="run only workloads whose names contain one of these comma-separated strings",
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--seconds",
        type=float,
        default=1.0,
        help="duration of each measurement in seconds; use 3 if pipelined requests are slow",
    )
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--path", help="benchmark the raftcache package of another checkout")
    parser.add_argument("--jobs", action="store_true", help="run the job queue libraries instead")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))

    def selected(name: str) -> bool:
        return any(pattern in name.lower() for pattern in args.only.lower().split(","))

    if args.jobs:
        jobs = {name: count for name, (_, count) in JOB_PROGRAMS.items() if selected(name)}
        runs, unit = measure_jobs(jobs, args.rounds, args.path), "job"
    else:
        loads = [load for load in all_loads().values() if selected(load.name)]
        runs, unit = measure(loads, args.rounds, args.seconds, args.clients, args.path), "request"
    return print_tables(
        runs,
        ops_per_s=f"{unit.title()}s per second",
        server_cpu_us_per_op=f"Server CPU per {unit} in µs",
    )


if __name__ == "__main__":
    sys.exit(main())
