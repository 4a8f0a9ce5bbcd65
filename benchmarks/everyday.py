"""Benchmark common application workloads against standalone Redis and memcached.

    python benchmarks/everyday.py [--only incr,lock] [--rounds 5] [--seconds 1] [--path ../old]

Four deployments run concurrently and are measured in interleaved rounds:

- standalone Redis and standalone memcached, unreplicated and in memory
- three raftcache nodes with one in-memory group, with clients connected to the leader
- the ``make demo`` configuration, with clients connected to all nodes

Prints requests per second (median, minimum and maximum) and the CPU time per request summed over
all nodes, with and without pipelining. With ``--jobs``, it runs job queue libraries instead, and
prints the servers' CPU time per job.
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
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import redis
import uvloop
from measuring import machine
from measuring.servers import HOST, Servers, send_request
from measuring.stats import format_number, format_rate, markdown_table, text_table
from measuring.wire import Address
from redis.lock import Lock
from systems import SystemSetup
from systems.raftcache_nodes import MAX_MEMORY, checkout_environment, leader_first
from systems.redis_servers import run_redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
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

JOB_PROGRAMS = {"bullmq.mjs": 5000, "celery_tasks.py": 500, "rq_jobs.py": 500}
"""The programs in ``jobs``, each with the number of jobs per measurement.

A program takes a port and that number. It prints a line before the first job and after the last.
"""
KEYS = 10_000
COLLECTIONS = 1000
"""Number of preloaded hashes, sets and sorted sets. Each has 10 elements."""
VALUE = b"x" * 100
PREGENERATED_REQUESTS = 40_000
"""Number of requests generated in advance for each workload, across all clients."""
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

    def request_streams(self, clients: int) -> Iterator[Iterator[bytes]]:
        """Yield an endless request stream for each client.

        Requests are generated in advance, so that generating them does not affect the measurement.
        """
        encoded: list[bytes] = []
        while len(encoded) < PREGENERATED_REQUESTS:
            encoded += self.requests(b"k:%d" % random.randrange(KEYS))
        size = PREGENERATED_REQUESTS // clients // PIPELINE_DEPTH * PIPELINE_DEPTH
        for first in range(0, clients * size, size):
            offsets = range(first, first + size, self.pipeline)
            yield itertools.cycle(
                [b"".join(encoded[offset : offset + self.pipeline]) for offset in offsets]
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
    CommandLoad("GET", lambda key: [command(b"GET", key)]),
    CommandLoad("SET EX", lambda key: [command(b"SET", key, VALUE, b"EX", b"60")]),
    CommandLoad("SET NX EX", lambda key: [command(b"SET", b"n" + key, VALUE, b"NX", b"EX", b"1")]),
    CommandLoad("INCR", lambda key: [command(b"INCR", b"n:" + key)]),
    CommandLoad(
        "SET, DEL", lambda key: [command(b"SET", b"d" + key, VALUE), command(b"DEL", b"d" + key)]
    ),
    CommandLoad("EXPIRE", lambda key: [command(b"EXPIRE", key, b"1000")]),
    CommandLoad("TTL", lambda key: [command(b"TTL", key)]),
    CommandLoad("MGET of 10", multi_key_command(b"MGET")),
    CommandLoad("MGET of 10, half missing", multi_key_command(b"MGET", key_range=2 * KEYS)),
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
    CommandLoad("HGET", lambda key: [command(b"HGET", b"h" + key[:5], key)]),
    CommandLoad(
        "LPUSH, RPOP", lambda key: [command(b"LPUSH", b"q", VALUE), command(b"RPOP", b"q")]
    ),
    CommandLoad("SADD", lambda key: [command(b"SADD", b"s" + key[:5], key)]),
    CommandLoad("ZADD", lambda key: [command(b"ZADD", b"z", b"%d" % random.getrandbits(40), key)]),
    CommandLoad("XADD", lambda key: [command(*b"XADD x MAXLEN ~ 10000 * f".split(), VALUE)]),
    CommandLoad("HINCRBY", collection_command("HINCRBY hash:{key} {member} 1")),
    CommandLoad("ZADD GT", collection_command("ZADD zset:{key} GT {score} {member}")),
    CommandLoad("HGETALL", collection_command("HGETALL hash:{key}")),
    CommandLoad("ZRANGE", collection_command("ZRANGE zset:{key} 0 9")),
    CommandLoad("SISMEMBER", collection_command("SISMEMBER set:{key} {member}")),
    CommandLoad(
        "rate-limit script",
        lambda key: [command(b"EVALSHA", RATE_LIMIT_SHA, b"1", b"limit:" + key, b"1000")],
    ),
    CommandLoad("lock", lock_commands),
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

    def run(self, load: CommandLoad, clients: int, seconds: float) -> dict[str, float]:
        """Run ``load`` and return the requests per second and CPU microseconds per request."""
        streams, client_class = load.request_streams(clients), CLIENTS[load.protocol]

        def client(run: LoadRun) -> LoadClient:
            connection = client_class(run)
            connection.next_request = next(streams).__next__
            return connection

        run = LoadRun(iter(()), load.pipeline, load.pipeline * load.replies)
        addresses = self.addresses(load.protocol)
        with machine.CpuMonitor(self.pids) as watch:
            report = uvloop.run(run_load(client, addresses, run, clients, seconds))
        if report.errors:
            sys.exit(f"{load.name}: {report.errors} errors; first error: {report.first_error}")
        count = max(1, report.latencies.count)
        return {"per_s": report.per_second, "cpu_us": watch.server_cpu_s * 1e6 / count}

    def run_jobs(self, name: str) -> float:
        """Run one of ``JOB_PROGRAMS`` and return the servers' CPU microseconds per job."""
        program, jobs = Path(__file__).with_name("jobs") / name, JOB_PROGRAMS[name]
        _, port = self.addresses("resp")[0]
        args = [*command_for(program, program.read_text()), str(port), str(jobs)]
        with subprocess.Popen(args, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            process.stdout.readline()
            with machine.CpuMonitor(self.pids) as watch:
                process.stdout.readline()
        if process.returncode:
            sys.exit(f"{name} exited with status {process.returncode}")
        return watch.server_cpu_s * 1e6 / jobs


@contextlib.contextmanager
def start_deployments(path: str | None) -> Iterator[dict[str, Deployment]]:
    """Start and preload all deployments, and yield them by name."""
    environment = {} if path is None else checkout_environment(path)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        memcached = stack.enter_context(Servers(directory))
        standalone_redis = stack.enter_context(
            run_redis(SystemSetup(directory, durable=False), nodes=1)
        )
        [(_, redis_port)] = standalone_redis.leader_first()
        ports = {"resp": redis_port, "memcached": free_ports(1)[0]}
        memcached.start("memcached", "-u", "nobody", "-l", HOST, "-p", str(ports["memcached"]))
        preload = b"".join(
            b"set k:%d 0 0 %d noreply\r\n%b\r\n" % (n, len(VALUE), VALUE) for n in range(KEYS)
        )
        memcached.wait(
            lambda: send_request(ports["memcached"], preload + b"version\r\n").startswith(
                b"VERSION"
            ),
            "memcached to respond",
        )
        pids = [*standalone_redis.pids, *memcached.pids]
        deployments = {"standalone": Deployment(pids, lambda protocol: [(HOST, ports[protocol])])}
        for name, plan in {
            "one group": ClusterSpec(
                groups=1, port=0, memory=True, settings={"max_memory": MAX_MEMORY}
            ),
            "demo": ClusterSpec(port=0, settings={"max_memory": MAX_MEMORY}),
        }.items():
            cluster = stack.enter_context(
                LocalCluster(dataclasses.replace(plan, environment=environment))
            )
            cluster.wait_until_ready()
            nodes = 1 if name == "one group" else None
            deployments[name] = Deployment(
                cluster.pids,
                lambda protocol, cluster=cluster, nodes=nodes: leader_first(cluster, protocol)[
                    :nodes
                ],
            )
        for server in deployments.values():
            server.fill()
        yield deployments


Runs = dict[tuple[str, int], dict[str, list[dict[str, float]]]]


def rows(runs: Runs) -> list[list[str]]:
    """Return the result table, one row per workload."""
    table = []
    for (name, pipeline), servers in runs.items():
        cells = [f"{name}, x {pipeline}" if pipeline > 1 else name]
        baseline = (
            statistics.median(run["per_s"] for run in servers["standalone"])
            if "standalone" in servers
            else 0
        )
        for server in ("standalone", "one group", "demo"):
            rates = sorted(run["per_s"] for run in servers.get(server, ()))
            if not rates:
                cells += ["-"] * (1 if server == "standalone" else 4)
                continue
            median = statistics.median(rates)
            cells.append(format_rate(median))
            if server != "standalone":
                cells.append(f"{format_rate(rates[0])}, {format_rate(rates[-1])}")
                cells.append(f"{median / baseline:.2f}" if baseline else "-")
                cells.append(
                    format_number(statistics.median(run["cpu_us"] for run in servers[server]), 1)
                )
        table.append(cells)
    return table


CLUSTER_COLUMNS = ("min, max", "vs. standalone", "CPU us")
HEADERS = ("load", "standalone", "one group", *CLUSTER_COLUMNS, "demo", *CLUSTER_COLUMNS)


JOB_HEADERS = (
    *("program", "standalone CPU us"),
    *("one group CPU us", "min, max", "vs. standalone"),
    *("demo CPU us", "min, max", "vs. standalone"),
)


def job_rows(
    servers: Mapping[str, Deployment], programs: Sequence[str], rounds: int
) -> Iterator[list[str]]:
    """Run each of ``programs`` on all deployments in turn, and yield its table row."""
    for program in programs:
        costs: dict[str, list[float]] = {name: [] for name in servers}
        for round_index in range(rounds):
            print(f"round {round_index + 1}/{rounds}: {program}", file=sys.stderr, flush=True)
            for name, server in servers.items():
                costs[name].append(server.run_jobs(program))
        baseline = statistics.median(costs.pop("standalone"))
        cells = [program, f"{baseline:,.0f}"]
        for each in costs.values():
            median = statistics.median(each)
            spread = f"{min(each):,.0f}, {max(each):,.0f}"
            cells += f"{median:,.0f}", spread, f"{median / baseline:.1f}"
        yield cells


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
    parser.add_argument("--markdown", action="store_true")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    patterns = args.only.lower().split(",")
    selected = [
        dataclasses.replace(load, pipeline=depth)
        for load in LOADS
        for depth in ((1,) if load.protocol == "http" else (1, PIPELINE_DEPTH))
        if any(pattern in load.name.lower() for pattern in patterns)
    ]
    runs: Runs = {}
    table = markdown_table if args.markdown else text_table
    with start_deployments(args.path) as servers:
        if args.jobs:
            programs = [name for name in JOB_PROGRAMS if any(x in name for x in patterns)]
            print(table(JOB_HEADERS, [*job_rows(servers, programs, args.rounds)]))
            return 0
        for round_index in range(args.rounds):
            for load_index, load in enumerate(selected):
                print(
                    f"round {round_index + 1}/{args.rounds}: {load.name}",
                    file=sys.stderr,
                    flush=True,
                )
                names = [
                    name for name in servers if load.protocol != "http" or name != "standalone"
                ]
                for name in [
                    *names[(round_index + load_index) % len(names) :],
                    *names[: (round_index + load_index) % len(names)],
                ]:
                    run = servers[name].run(load, args.clients, args.seconds)
                    load_runs = runs.setdefault((load.name, load.pipeline), {})
                    load_runs.setdefault(name, []).append(run)
    print(table(HEADERS, rows(runs)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
