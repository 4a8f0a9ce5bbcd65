"""Measures what applications send, beside Redis and memcached alone.

    python benchmarks/everyday.py [--only incr,lock] [--turns 5] [--seconds 1] [--path ../old]

Four servers run at the same time and take turns: Redis and memcached by themselves, not replicated
and in memory; three nodes of raftcache with one group in memory, asked at its leader; and what
``make demo`` starts, asked at all nodes. Prints requests per second (median, lowest and highest)
and the CPU time of all nodes for each, one at a time and in pipelines.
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
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import redis
import uvloop
from measuring import machine
from measuring.figures import markdown_table, number, rate, text_table
from measuring.servers import HOST, Servers, ask
from measuring.wire import Address
from peers import Setup
from peers.raftcache_nodes import MAX_MEMORY, leader_first, of_checkout
from peers.redis_servers import run_redis
from redis.lock import Lock

from raftcache.testing.local_cluster import Cluster, Plan
from raftcache.testing.ports import free_ports
from raftcache.tools.loadgen.load import keep_busy
from raftcache.tools.loadgen.protocols import Client, HttpClient, RespClient, Run, http_message
from raftcache.tools.loadgen.protocols import resp_command as command

KEYS = 10_000
VALUE = b"x" * 100
MADE = 40_000
"""Requests of each kind, all clients together."""
LONGEST = 16
"""Requests in a pipeline."""
FILLED_AT_ONCE = 1000
BATCH_SIZE = 100
"""Operations in one request to ``/v1/batch``."""

Requests = Callable[[bytes], Sequence[bytes]]


class MemcachedClient(Client):
    """memcached's text protocol, for values without line breaks."""

    _rest = b""

    def data_received(self, data: bytes) -> None:
        lines = (self._rest + data).split(b"\r\n")
        self._rest = lines.pop()
        for line in lines:
            if line in (b"STORED", b"END"):
                self.answered()
            elif not line.startswith((b"VALUE", b"x")):
                self.failed(line.decode("latin-1"))


CLIENTS: Mapping[str, type[Client]] = {
    "resp": RespClient,
    "memcached": MemcachedClient,
    "http": HttpClient,
}


@dataclasses.dataclass(frozen=True)
class Load:
    """``requests(key)`` makes what one client sends one after the other, each when the one before
    has its ``replies``."""

    name: str
    requests: Requests
    replies: int = 1
    protocol: str = "resp"
    pipeline: int = 1

    def parts(self, clients: int) -> Iterator[Iterator[bytes]]:
        """The requests of each client, made in advance: to make them is not the servers' work."""
        made: list[bytes] = []
        while len(made) < MADE:
            made += self.requests(b"k:%d" % random.randrange(KEYS))
        size = MADE // clients // LONGEST * LONGEST
        for first in range(0, clients * size, size):
            ends = range(first, first + size, self.pipeline)
            yield itertools.cycle([b"".join(made[at : at + self.pipeline]) for at in ends])


def several(*words: bytes, value: Sequence[bytes] = (), among: int = KEYS) -> Requests:
    """A command with ten random keys of the first ``among``, each followed by ``value``."""

    def made(_: bytes) -> list[bytes]:
        keys = [b"k:%d" % random.randrange(among) for _ in range(10)]
        return [command(*words, *(word for key in keys for word in (key, *value)))]

    return made


def lock(key: bytes) -> list[bytes]:
    """The commands by which redis-py's ``Lock`` takes a lock and gives it back."""
    name, token = b"lock:%d" % random.getrandbits(40), b"%032x" % random.getrandbits(128)
    return [
        command(b"SET", name, token, b"NX", b"PX", b"10000"),
        command(b"EVALSHA", RELEASE.encode(), b"1", name, token),
    ]


def transaction(first: bytes, second: bytes) -> list[bytes]:
    """``MULTI`` with two ``SET``, sent at once."""
    sets = (command(b"SET", key, VALUE) for key in (first, second))
    return [b"".join((command(b"MULTI"), *sets, command(b"EXEC")))]


@functools.cache
def batches(op: str) -> list[bytes]:
    """Return 200 requests to ``/v1/batch``. Loads reuse them, since each takes up to 15 kB."""
    value = {"value": VALUE.decode()} if op == "set" else {}
    headers = {"Content-Type": "application/json"}
    requests = []
    for _ in range(200):
        keys = (f"k:{random.randrange(KEYS)}" for _ in range(BATCH_SIZE))
        body = json.dumps([{"op": op, "key": key, **value} for key in keys]).encode()
        requests.append(http_message("POST", "/v1/batch", body, headers))
    return requests


RELEASE = redis.Redis().register_script(Lock.LUA_RELEASE_SCRIPT).sha
LOADS = [
    Load("SET", lambda key: [command(b"SET", key, VALUE)]),
    Load("GET", lambda key: [command(b"GET", key)]),
    Load("SET EX", lambda key: [command(b"SET", key, VALUE, b"EX", b"60")]),
    Load("SET NX EX", lambda key: [command(b"SET", b"n" + key, VALUE, b"NX", b"EX", b"1")]),
    Load("INCR", lambda key: [command(b"INCR", b"n:" + key)]),
    Load("SET, DEL", lambda key: [command(b"SET", b"d" + key, VALUE), command(b"DEL", b"d" + key)]),
    Load("EXPIRE", lambda key: [command(b"EXPIRE", key, b"1000")]),
    Load("TTL", lambda key: [command(b"TTL", key)]),
    Load("MGET of 10", several(b"MGET")),
    Load("MGET of 10, half missing", several(b"MGET", among=2 * KEYS)),
    Load(
        "nine MGET to a SET",
        lambda key: (
            several(b"MGET")(key) if random.random() < 0.9 else [command(b"SET", key, VALUE)]
        ),
    ),
    Load("MSET of 10", several(b"MSET", value=[VALUE])),
    Load(
        "nine GET to a SET",
        lambda key: [
            command(b"GET", key) if random.random() < 0.9 else command(b"SET", key, VALUE)
        ],
    ),
    Load(
        "INCR + EXPIRE",
        lambda key: [command(b"INCR", b"r:" + key) + command(b"EXPIRE", b"r:" + key, b"60")],
        replies=2,
    ),
    Load("HSET", lambda key: [command(b"HSET", b"h" + key[:5], key, VALUE[:20])]),
    Load("HGET", lambda key: [command(b"HGET", b"h" + key[:5], key)]),
    Load("LPUSH, RPOP", lambda key: [command(b"LPUSH", b"q", VALUE), command(b"RPOP", b"q")]),
    Load("SADD", lambda key: [command(b"SADD", b"s" + key[:5], key)]),
    Load("ZADD", lambda key: [command(b"ZADD", b"z", b"%d" % random.getrandbits(40), key)]),
    Load("XADD", lambda key: [command(*b"XADD x MAXLEN ~ 10000 * f".split(), VALUE)]),
    Load("lock", lock),
    Load("MULTI, one group", lambda key: transaction(key, b"{%b}2" % key), replies=4),
    Load(
        "MULTI, any groups",
        lambda key: transaction(key, b"k:%d" % random.randrange(KEYS)),
        replies=4,
    ),
    Load(
        "memcached set",
        lambda key: [b"set %b 0 0 %d\r\n%b\r\n" % (key, len(VALUE), VALUE)],
        protocol="memcached",
    ),
    Load("memcached get", lambda key: [b"get %b\r\n" % key], protocol="memcached"),
    Load(
        "HTTP PUT",
        lambda key: [http_message("PUT", f"/v1/keys/{key.decode()}", VALUE)],
        protocol="http",
    ),
    Load(
        "HTTP PUT ?ttl=",
        lambda key: [http_message("PUT", f"/v1/keys/{key.decode()}?ttl=60s", VALUE)],
        protocol="http",
    ),
    Load(
        "HTTP GET", lambda key: [http_message("GET", f"/v1/keys/{key.decode()}")], protocol="http"
    ),
    Load(
        f"HTTP batch of {BATCH_SIZE} sets",
        lambda _: [random.choice(batches("set"))],
        protocol="http",
    ),
    Load(
        f"HTTP batch of {BATCH_SIZE} gets",
        lambda _: [random.choice(batches("get"))],
        protocol="http",
    ),
]


@dataclasses.dataclass
class Server:
    """Something that is measured: its processes, and where it is asked by each protocol."""

    pids: Sequence[int]
    addresses: Callable[[str], Sequence[Address]]

    def fill(self) -> None:
        """Store all keys, and redis-py's script."""
        host, port = self.addresses("resp")[0]
        with redis.Redis(host, port) as client:
            client.script_load(Lock.LUA_RELEASE_SCRIPT)
            for first in range(0, KEYS, FILLED_AT_ONCE):
                client.mset({f"k:{n}": VALUE for n in range(first, first + FILLED_AT_ONCE)})

    def run(self, load: Load, clients: int, seconds: float) -> dict[str, float]:
        """Requests per second, and CPU time for each."""
        parts, made = load.parts(clients), CLIENTS[load.protocol]

        def client(run: Run) -> Client:
            found = made(run)
            found.next_request = next(parts).__next__
            return found

        run = Run(iter(()), load.pipeline, load.pipeline * load.replies)
        where = self.addresses(load.protocol)
        with machine.Watch(self.pids) as watch:
            report = uvloop.run(keep_busy(client, where, run, clients, seconds))
        if report.errors:
            sys.exit(f"{load.name}: {report.errors} errors, the first one: {report.first_error}")
        count = max(1, report.latencies.count)
        return {"per_s": report.per_second, "cpu_us": watch.servers_s * 1e6 / count}


@contextlib.contextmanager
def started(path: str | None) -> Iterator[dict[str, Server]]:
    """All servers, by name."""
    environment = {} if path is None else of_checkout(path)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        alone = stack.enter_context(Servers(directory))
        redis_alone = stack.enter_context(run_redis(Setup(directory, durable=False), nodes=1))
        [(_, redis_port)] = redis_alone.leader_first()
        ports = {"resp": redis_port, "memcached": free_ports(1)[0]}
        alone.start("memcached", "-u", "nobody", "-l", HOST, "-p", str(ports["memcached"]))
        filling = b"".join(
            b"set k:%d 0 0 %d noreply\r\n%b\r\n" % (n, len(VALUE), VALUE) for n in range(KEYS)
        )
        alone.wait(
            lambda: ask(ports["memcached"], filling + b"version\r\n").startswith(b"VERSION"),
            "memcached should answer",
        )
        pids = [*redis_alone.pids, *alone.pids]
        found = {"alone": Server(pids, lambda protocol: [(HOST, ports[protocol])])}
        for name, plan in {
            "one group": Plan(groups=1, port=0, memory=True, settings={"max_memory": MAX_MEMORY}),
            "demo": Plan(port=0, settings={"max_memory": MAX_MEMORY}),
        }.items():
            cluster = stack.enter_context(
                Cluster(dataclasses.replace(plan, environment=environment))
            )
            cluster.wait_until_ready()
            nodes = 1 if name == "one group" else None
            found[name] = Server(
                cluster.pids,
                lambda protocol, cluster=cluster, nodes=nodes: leader_first(cluster, protocol)[
                    :nodes
                ],
            )
        for server in found.values():
            server.fill()
        yield found


Runs = dict[tuple[str, int], dict[str, list[dict[str, float]]]]


def rows(runs: Runs) -> list[list[str]]:
    """The table, with a row for each load."""
    found = []
    for (name, pipeline), servers in runs.items():
        cells = [f"{name}, x {pipeline}" if pipeline > 1 else name]
        alone = (
            statistics.median(run["per_s"] for run in servers["alone"]) if "alone" in servers else 0
        )
        for server in ("alone", "one group", "demo"):
            speeds = sorted(run["per_s"] for run in servers.get(server, ()))
            if not speeds:
                cells += ["-"] * (1 if server == "alone" else 4)
                continue
            median = statistics.median(speeds)
            cells.append(rate(median))
            if server != "alone":
                cells.append(f"{rate(speeds[0])}, {rate(speeds[-1])}")
                cells.append(f"{median / alone:.2f}" if alone else "-")
                cells.append(number(statistics.median(run["cpu_us"] for run in servers[server]), 1))
        found.append(cells)
    return found


SHOWN = ("lowest, highest", "of alone", "CPU us")
HEADS = ("load", "alone", "one group", *SHOWN, "demo", *SHOWN)


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--only", default="", help="loads with one of these words in their names")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument(
        "--seconds",
        type=float,
        default=1.0,
        help="of each load in a turn; pipelines of slow requests need 3",
    )
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--path", help="another checkout, whose raftcache is measured")
    parser.add_argument("--markdown", action="store_true")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    words = args.only.lower().split(",")
    chosen = [
        dataclasses.replace(load, pipeline=depth)
        for load in LOADS
        for depth in ((1,) if load.protocol == "http" else (1, LONGEST))
        if any(word in load.name.lower() for word in words)
    ]
    runs: Runs = {}
    with started(args.path) as servers:
        for turn in range(args.turns):
            for at, load in enumerate(chosen):
                print(f"turn {turn + 1}/{args.turns}: {load.name}", file=sys.stderr, flush=True)
                names = [name for name in servers if load.protocol != "http" or name != "alone"]
                for name in [
                    *names[(turn + at) % len(names) :],
                    *names[: (turn + at) % len(names)],
                ]:
                    run = servers[name].run(load, args.clients, args.seconds)
                    kind = runs.setdefault((load.name, load.pipeline), {})
                    kind.setdefault(name, []).append(run)
    table = markdown_table if args.markdown else text_table
    print(table(HEADS, rows(runs)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
