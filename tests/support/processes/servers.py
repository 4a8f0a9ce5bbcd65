"""Real servers, the command beside them, random writes, and a comparison of another make."""

from __future__ import annotations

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

from raftcache.testing.local_cluster import Cluster
from raftcache.testing.ports import free_ports
from tests.support.cli.runner import clean_environment
from tests.support.programs import program
from tests.support.waiting import LIMIT_S, until

LIBRARY = "#!lua name={0}\nredis.register_function('{0}', function() return {1} end)"
Ask = Callable[..., Any]


def connect(port: int, database: int = 0, **more: Any) -> redis.Redis:
    """A client that returns replies as they come."""
    client = redis.Redis(
        "127.0.0.1", port, database, protocol=2, retry=Retry(NoBackoff(), 0), **more
    )
    client.response_callbacks.clear()
    return client


@dataclass
class Redis:
    """A server of the tests."""

    port: int
    folder: Path
    command: list[str]
    process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    def ask(self, *words: Any, database: int = 0) -> Any:
        return ask(self.port, *words, database=database)

    def start(self) -> None:
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL)

        def answers() -> bool:
            with contextlib.suppress(redis.ConnectionError):
                return bool(self.ask("PING"))
            return False

        until(answers, "the server has started")

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()


def ask(port: int, *words: Any, database: int = 0) -> Any:
    with connect(port, database) as client:
        return client.execute_command(*words)


def port_of(cluster: Cluster, position: int = 0) -> int:
    return int(cluster.resp[position].rpartition(":")[2])


@contextlib.contextmanager
def running(*settings: object, server: str | Path | None = None) -> Iterator[Redis]:
    """Debian's Redis, or another ``server``."""
    server = server or program("redis-server", "redis-server")
    with tempfile.TemporaryDirectory() as folder:
        (port,) = free_ports(1)
        words = server, "--port", port, "--bind", "127.0.0.1", "--save", "", "--dir", folder
        started = Redis(port, Path(folder), [*map(str, (*words, *settings))])
        try:
            started.start()
            yield started
        finally:
            started.kill()


class Run:
    """The command, running."""

    def __init__(self, cluster: Cluster, *arguments: object, **environment: str) -> None:
        self._output = tempfile.NamedTemporaryFile()  # noqa: SIM115
        self.process = subprocess.Popen(
            [sys.executable, "-m", "raftcache", *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            env=clean_environment() | {"RAFTCACHE_URLS": ",".join(cluster.urls)} | environment,
        )

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        print(self.said)
        self._output.close()

    @property
    def said(self) -> str:
        return Path(self._output.name).read_text()

    def until(self, text: str) -> None:
        until(lambda: text in self.said or self.process.poll() is not None, text)
        assert text in self.said

    def switch_over(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(LIMIT_S)


def run(cluster: Cluster, *arguments: object, **environment: str) -> tuple[int, str]:
    """The exit status of the command, and all that it has said."""
    with Run(cluster, *arguments, **environment) as started:
        return started.process.wait(10 * LIMIT_S), started.said


# -- keys


def fill(port: int, databases: Sequence[int] = (0, 7, 15), large: int = 2500) -> None:
    """Keys of all types, with what is odd about them; some have ``large`` elements."""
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
    modern = b"redis_version:6" not in ask(port, "INFO", "server")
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


def random_command(draw: random.Random, tag: str) -> Sequence[Any]:
    key, other = (f"{tag}k{draw.randrange(40)}" for _ in range(2))
    stream, n = f"{tag}s{draw.randrange(3)}", draw.randrange(20)
    return draw.choice(
        [
            ("SET", key, n),
            ("SET", key, n, "PX", 1 + 5 * n),
            ("SET", key, n, "EX", 3600 + n),
            ("APPEND", key, n),
            ("RPUSH", key, n, n),
            ("LPOP", key),
            ("HSET", key, n, n),
            ("HDEL", key, n),
            ("HPEXPIRE", key, 3_600_000, "FIELDS", 1, n),
            ("SADD", key, n),
            ("ZINCRBY", key, 0.1, n),
            ("EXPIRE", key, 3600),
            ("PERSIST", key),
            ("DEL", key),
            ("RENAME", key, other),
            ("MOVE", key, draw.choice((0, 3, 15))),
            ("XADD", stream, "MAXLEN", 10, "*", "n", n),
            ("XGROUP", "CREATE", stream, f"g{n % 2}", 0),
            ("XREADGROUP", "GROUP", f"g{n % 2}", f"c{n % 3}", "COUNT", 1, "STREAMS", stream, ">"),
            ("XAUTOCLAIM", stream, f"g{n % 2}", "c0", 0, 0, "COUNT", 1),
        ]
    )


class Writer:
    """Random commands to these clients, from ``with`` to its end. ``tags`` begin the keys."""

    def __init__(self, clients: Sequence[Any], tags: Sequence[str] = ("",)) -> None:
        self.count = 0
        self._clients, self._tags, self._stop = clients, tags, threading.Event()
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
        draw = random.Random(1)
        while not self._stop.wait(0.001):
            with contextlib.suppress(redis.RedisError, redis.exceptions.RedisClusterException):
                command = random_command(draw, draw.choice(self._tags))
                draw.choice(self._clients).execute_command(*command)
                self.count += 1

    def some_more(self) -> None:
        enough = self.count + 150
        until(lambda: self.count > enough, "more is written")


# -- the comparison


def contents(*ports: int, databases: Sequence[int] = range(16)) -> dict[Any, Any]:
    """All that servers have together, by commands that read whole values; without keys that are
    about to expire."""
    found: dict[Any, Any] = {}
    for port in ports:
        with connect(port, single_connection_client=True) as client:
            do = client.execute_command
            for database in databases:
                if len(databases) > 1:
                    do("SELECT", database)
                for key in do("KEYS", "*"):
                    with contextlib.suppress(redis.ResponseError):  # it has just changed
                        value, date = _value(do, key), do("PEXPIRETIME", key)
                        if date == -1 or date > time.time() * 1000 + 60_000:
                            found[database, key] = value, date
            for library in map(_named, do("FUNCTION", "LIST", "WITHCODE")):
                found[library["library_name"]] = library["library_code"]
    return found


def _named(words: Sequence[Any]) -> dict[str, Any]:
    return {name.decode(): value for name, value in zip(words[::2], words[1::2], strict=True)}


def _value(do: Ask, key: bytes) -> Any:
    match do("TYPE", key):
        case b"string":
            return do("GET", key)
        case b"list":
            return do("LRANGE", key, 0, -1)
        case b"set":
            return set(do("SMEMBERS", key))
        case b"zset":
            words = do("ZRANGE", key, 0, -1, "WITHSCORES")
            return words[::2], [*map(float, words[1::2])]
        case b"hash":
            words = do("HGETALL", key)
            names, dates = words[::2], [-1] * (len(words) // 2)
            with contextlib.suppress(redis.ResponseError):
                dates = do("HPEXPIRETIME", key, "FIELDS", len(names), *names)
            return dict(zip(names, zip(words[1::2], dates, strict=True), strict=True))
        case b"stream":
            stream = _named(do("XINFO", "STREAM", key, "FULL", "COUNT", 0))
            shown = "entries", "last-generated-id", "max-deleted-entry-id", "entries-added"
            return [stream[name] for name in shown], [*map(_group, stream["groups"])]
    return None


def _group(words: Sequence[Any]) -> Any:
    group = _named(words)
    pending = [(entry, consumer, count) for entry, consumer, _, count in group["pending"]]
    consumers = [_named(consumer)["name"] for consumer in group["consumers"]]
    return group["name"], group["last-delivered-id"], group["entries-read"], pending, consumers
