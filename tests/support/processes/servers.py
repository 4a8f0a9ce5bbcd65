"""Helpers for migration and backup tests: Redis servers, CLI runs, random writes and data
comparison.
"""

import contextlib
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import free_ports
from tests.support.cli.runner import clean_environment
from tests.support.programs import program
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

Execute = Callable[..., Any]


def connect(port: int, database: int = 0, **options: Any) -> redis.Redis:
    """Return a client that neither retries nor post-processes replies."""
    client = redis.Redis(
        "127.0.0.1", port, database, protocol=2, retry=Retry(NoBackoff(), 0), **options
    )
    client.response_callbacks.clear()
    return client


@dataclass
class RedisServer:
    """A Redis server process."""

    port: int
    folder: Path
    command: list[str]
    process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    def execute(self, *args: Any, database: int = 0) -> Any:
        return execute(self.port, *args, database=database)

    def start(self) -> None:
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL)

        def is_up() -> bool:
            with contextlib.suppress(redis.ConnectionError):
                return bool(self.execute("PING"))
            return False

        wait_until(is_up, "the server has started")

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()


def execute(port: int, *args: Any, database: int = 0) -> Any:
    with connect(port, database) as client:
        return client.execute_command(*args)


def port_of(cluster: LocalCluster, position: int = 0) -> int:
    return int(cluster.resp[position].rpartition(":")[2])


@contextlib.contextmanager
def running(*settings: object, server: str | Path | None = None) -> Iterator[RedisServer]:
    """Run a temporary Redis server, by default the system's ``redis-server``."""
    server = server or program("redis-server", "redis-server")
    with tempfile.TemporaryDirectory() as folder:
        (port,) = free_ports(1)
        argv = server, "--port", port, "--bind", "127.0.0.1", "--save", "", "--dir", folder
        started = RedisServer(port, Path(folder), [*map(str, (*argv, *settings))])
        try:
            started.start()
            yield started
        finally:
            started.kill()


class CliProcess:
    """A running ``raftcache`` command."""

    def __init__(self, cluster: LocalCluster, *arguments: object, **environment: str) -> None:
        self._output = tempfile.NamedTemporaryFile()  # noqa: SIM115
        self.process = subprocess.Popen(
            [sys.executable, "-m", "raftcache", *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env=clean_environment() | {"RAFTCACHE_URLS": ",".join(cluster.urls)} | environment,
        )

    def __enter__(self) -> CliProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        print(self.output)
        self._output.close()

    @property
    def output(self) -> str:
        return Path(self._output.name).read_text()

    def until(self, text: str) -> None:
        wait_until(lambda: text in self.output or self.process.poll() is not None, text)
        assert text in self.output

    def switch_over(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(WAIT_TIMEOUT_S)


def run(cluster: LocalCluster, *arguments: object, **environment: str) -> tuple[int, str]:
    """Run a ``raftcache`` command and return its exit status and combined output."""
    with CliProcess(cluster, *arguments, **environment) as started:
        return started.process.wait(10 * WAIT_TIMEOUT_S), started.output


# -- keys


def fill(port: int, databases: Sequence[int] = (0, 7, 15), large: int = 2500) -> None:
    """Create keys of all types, including edge cases and collections with ``large`` elements."""
    date = int(time.time() * 1000) + 3_600_000
    commands: list[Sequence[Any]] = [
        ("SET", b"\xff\x00 \r\n", b"\x00\xfe"),
        ("SET", "empty", ""),
        ("SET", "", "no name"),
        ("SET", "dated", 1, "PX", 3_600_000),
        ("PFADD", "visitors", *range(200)),
        ("GEOADD", "places", 13.361389, 38.115556, "Palermo"),
        ("ZADD", "scores", "inf", "a", "-inf", "b", 0.1, "c", 1e-300, "d", 2**53 + 2, "e"),
        ("SADD", "numbers", 3, 1, 2),
        ("HSET", "user", "name", "", "", "ann"),
        ("PEXPIREAT", "user", date),
        ("XGROUP", "CREATE", "no entries", "empty", "$", "MKSTREAM"),
        ("XADD", "emptied", "5-5", "a", 1),
        ("XDEL", "emptied", "5-5"),
        *(("XADD", "jobs", f"{n}-1", "n", n, "n", "twice") for n in range(1, 10)),
        ("XGROUP", "CREATE", "jobs", "workers", 0),
        ("XGROUP", "CREATE", "jobs", "late", "$"),
        ("XGROUP", "SETID", "no entries", "empty", 0, "ENTRIESREAD", 0),
        ("XGROUP", "CREATECONSUMER", "jobs", "late", "idle"),
        ("XREADGROUP", "GROUP", "workers", "ann", "COUNT", 4, "STREAMS", "jobs", ">"),
        ("XREADGROUP", "GROUP", "workers", "bob", "COUNT", 3, "STREAMS", "jobs", ">"),
        ("XCLAIM", "jobs", "workers", "bob", 0, "3-1"),
        ("XACK", "jobs", "workers", "4-1"),
        ("XTRIM", "jobs", "MAXLEN", 8),  # this entry and the next one stay pending
        ("XDEL", "jobs", "5-1"),
    ]
    modern = b"redis_version:6" not in execute(port, "INFO", "server")
    for database in databases:
        with connect(port, database) as client, client.pipeline(transaction=False) as pipeline:
            for command in commands:
                if "ENTRIESREAD" not in command or modern:
                    pipeline.execute_command(*command)
            for start in range(0, large if database == databases[0] else 0, 500):
                numbers = range(start, start + 500)
                pipeline.rpush("long list", *numbers)
                pipeline.sadd("long set", *(f"m{n}" for n in numbers))
                pipeline.hset("long hash", mapping={f"f{n}": n for n in numbers})
                pipeline.zadd("long sorted set", {f"m{n}": n / 7 for n in numbers})
                for n in numbers:
                    pipeline.xadd("long stream", {"n": n})
            if large and database == databases[0]:
                pipeline.xgroup_create("long stream", "all", "0")
                for _ in range(3):
                    pipeline.xreadgroup("all", "ann", {"long stream": ">"}, count=large // 5)
            pipeline.execute()


def random_command(rng: random.Random, tag: str) -> Sequence[Any]:
    key, other = (f"{tag}k{rng.randrange(40)}" for _ in range(2))
    stream = f"{tag}s{rng.randrange(3)}"
    n = rng.randrange(20)
    return rng.choice(
        [
            ("SET", key, n),
            ("SET", key, n, "PX", 1 + 5 * n),
            ("SET", key, n, "EX", 3600 + n),
            ("APPEND", key, n),
            ("RPUSH", key, n, n),
            ("LPOP", key),
            ("HSET", key, n, n),
            ("HDEL", key, n),
            ("SADD", key, n),
            ("ZINCRBY", key, 0.1, n),
            ("EXPIRE", key, 3600),
            ("PERSIST", key),
            ("DEL", key),
            ("RENAME", key, other),
            ("MOVE", key, rng.choice((0, 3, 15))),
            ("XADD", stream, "MAXLEN", 10, "*", "n", n),
            ("XGROUP", "CREATE", stream, f"g{n % 2}", 0),
            ("XREADGROUP", "GROUP", f"g{n % 2}", f"c{n % 3}", "COUNT", 1, "STREAMS", stream, ">"),
            ("XAUTOCLAIM", stream, f"g{n % 2}", "c0", 0, 0, "COUNT", 1),
        ]
    )


class Writer:
    """Context manager that sends random commands through ``clients`` in a background thread.

    Each key starts with one of ``tags``.
    """

    def __init__(self, clients: Sequence[Any], tags: Sequence[str] = ("",)) -> None:
        self.count = 0
        self._clients = clients
        self._tags = tags
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write)

    @classmethod
    def at(cls, port: int, databases: Sequence[int] = (0, 3, 15)) -> Writer:
        return cls([connect(port, database) for database in databases])

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        for client in self._clients:
            client.close()

    def _write(self) -> None:
        rng = random.Random(1)
        while not self._stop.wait(0.001):
            with contextlib.suppress(redis.RedisError, redis.exceptions.RedisClusterException):
                command = random_command(rng, rng.choice(self._tags))
                rng.choice(self._clients).execute_command(*command)
                self.count += 1

    def wait_for_writes(self) -> None:
        target = self.count + 150
        wait_until(lambda: self.count > target, "more commands have been sent")


# -- data comparison


def contents(*ports: int, databases: Sequence[int] = range(16)) -> dict[Any, Any]:
    """Return the combined keys of the servers, except keys that expire soon.

    Values are read with ordinary commands, independently of the migration code.
    """
    found: dict[Any, Any] = {}
    for port in ports:
        with connect(port, single_connection_client=True) as client:
            command = client.execute_command
            for database in databases:
                if len(databases) > 1:
                    command("SELECT", database)
                for key in command("KEYS", "*"):
                    with contextlib.suppress(redis.ResponseError):  # the key changed concurrently
                        value = _value(command, key)
                        date = command("PEXPIRETIME", key)
                        if date == -1 or date > time.time() * 1000 + 60_000:
                            found[database, key] = value, date
    return found


def _to_dict(reply: Sequence[Any]) -> dict[str, Any]:
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def _value(command: Execute, key: bytes) -> Any:
    match command("TYPE", key):
        case b"string":
            return command("GET", key)
        case b"list":
            return command("LRANGE", key, 0, -1)
        case b"set":
            return set(command("SMEMBERS", key))
        case b"zset":
            reply = command("ZRANGE", key, 0, -1, "WITHSCORES")
            return reply[::2], [*map(float, reply[1::2])]
        case b"hash":
            reply = command("HGETALL", key)
            return dict(zip(reply[::2], reply[1::2], strict=True))
        case b"stream":
            stream = _to_dict(command("XINFO", "STREAM", key, "FULL", "COUNT", 0))
            fields = "entries", "last-generated-id", "max-deleted-entry-id", "entries-added"
            return [stream[name] for name in fields], [*map(_group, stream["groups"])]
    return None


def _group(reply: Sequence[Any]) -> Any:
    group = _to_dict(reply)
    pending = [(entry, consumer, count) for entry, consumer, _, count in group["pending"]]
    consumers = [_to_dict(consumer)["name"] for consumer in group["consumers"]]
    return group["name"], group["last-delivered-id"], group["entries-read"], pending, consumers
