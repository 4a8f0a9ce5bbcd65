"""The generator of every kind of write, on the *common keys* that all observers share.

It checks the guarantees that hold for all writes.

- Once a write has replaced or deleted a key, neither the old entry nor its refresh lease remains.
- A value is stored unchanged, and never if its write was reported as not applied.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import raftcache
from jepsen_like.clients.connection import REQUEST_TIMEOUT_S, RequestConnection
from jepsen_like.clients.memcached_protocol import ReplyReader, raise_failure
from jepsen_like.clients.resp import NOT_APPLIED_CODES, Error, RespReader
from jepsen_like.clients.resp_client import send_pipeline
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.invariants.shadow import Change
from jepsen_like.simulation.knobs import is_reduced

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

PREFIX: Final = "common"
NEAR_PREFIX: Final = f"{PREFIX}:near"

# In a template, {a} and {b} are keys, and {v} is a new value. {A} and {B} are the same keys, and
# state that a successful write replaces or deletes them.
COMMANDS: Final = (
    *("SET {A} {v}", "SET {A} {v} PX {ttl}", "SET {A} {v} KEEPTTL GET", "SET {A} 1; INCR {A}"),
    *("APPEND {A} 1", "SETRANGE {A} 0 x", "MSET {A} {v} {B} {v}", "BITOP OR {B} {a}"),
    *("GETDEL {A}", "UNLINK {A} {B}", "SORT {a}:none STORE {B}", "MOVE {a} 3", "GETEX {a} PERSIST"),
    *("SET {a} {v} NX", "SET {a} {v} XX", "MSETNX {a} {v} {b} {v}", "SET {A} {v}; DEL {A}"),
    *("EXISTS {a}; DEL {B}", "SET {A} {v} PXAT 1"),
)
ANY_TYPE: Final = (
    *("DEL {A}", "PEXPIRE {a} {ttl}", "PEXPIRE {a} {ttl}", "PERSIST {a}"),
    *("RENAME {A} {B}", "COPY {a} {b} REPLACE"),
)
BY_TYPE: Final = (
    ("RPUSH {A} {n} x", "RPUSH {A} {n}", "LPOP {a}", "LMOVE {a} {b} LEFT RIGHT"),
    ("SADD {A} {n} x", "SADD {A} {n}", "SREM {a} x", "SUNIONSTORE {B} {a}"),
    ("ZADD {A} {n} m{n}", "ZINCRBY {A} 0.5 x", "ZPOPMIN {a}"),
    ("HSET {A} x {n} f{n} y", "HSET {A} x {n}; PEXPIRE {a} {ttl}", "HDEL {a} x"),
    (
        *("XADD {A} * f {n}; XADD {A} * f x", "XTRIM {a} MAXLEN 1"),
        "XGROUP CREATE {a} g 0 MKSTREAM; XREADGROUP GROUP g c STREAMS {a} >",
    ),
)
HTTP: Final = (
    *("PUT {A} {v}", "PUT {A}?ttl={ttl}ms {v}", "PUT {a}?fencing_token=1 {v}", "DELETE {A}"),
    *("POST {A}/incr", "POST {a}/expire?ttl={ttl}ms"),
)
MEMCACHED: Final = (
    *("set {A} 7 0 {size}\r\n{v}", "ms {A} {size} T1\r\n{v}", "add {a} 0 0 {size}\r\n{v}"),
    *("prepend {a} 0 0 1\r\n1", "delete {A}", "md {A}", "touch {a} 1", "incr {a} 1"),
)
PYTHON: Final = (
    *("set {A} {v}", "add {a} {v}", "delete {A}", "incr {A}", "delete_many {A} {B}"),
    *("set_many {A} {B} {v}", "transaction {A} {B} {v}", "transaction {A} {B} {v}"),
    *("command MSET {A} {v} {B} {v}", "delete_prefix {A}", "delete_prefix {A}"),
    "delete_prefix lock",  # spares all locks
)
SCRIPT: Final = """local first = 1
for i = 1, #ARGV do
  if ARGV[i] == ';' then redis.call(unpack(ARGV, first, i - 1)); first = i + 1 end
end"""
TTLS_MS: Final = (30, 200, 700, 700, 60_000)
CALM_THINK_S: Final = 0.4
OVERTIME_S: Final = 1.7
"""The load continues while the cluster recovers, because few writes commit before that."""
LARGE_BYTES: Final = (20_000, 70_000, 270_000)
MAX_TRANSFER_S: Final = 0.1
TIMEOUT_S: Final = REQUEST_TIMEOUT_S + 7 * MAX_TRANSFER_S
"""A request and its reply can contain several large values."""
FRAGMENTING_KNOBS: Final = (
    ("cluster.routing.forwarder", "FRAGMENT_BYTES"),
    ("compat.redis.commands.bitmaps", "_CHUNK_BYTES"),
    ("server.http.transport.protocol", "CHUNK_BYTES"),
    ("server.net.output_buffer", "CHUNK_BYTES"),
)
"""Limits whose reduced values would divide a large value into thousands of pieces."""
_NUMBER: Final = re.compile(rb"v(\d+):")


@dataclass(slots=True)
class Value:
    number: int
    text: str
    leased_key: str
    """The key under whose refresh lease the value was computed, if any."""
    stored: bool = False
    forbidden: str = ""
    """The violation to report if the value is stored."""


class Writers:
    """Writers that differ in speed and value size. Without workers, they also flush all keys."""

    def __init__(self, run: SimRun) -> None:
        self._run = run
        self._target = run.target
        self._timeline = run.invariants.state_checker.timeline
        self._rng = rng = run.target.make_rng("writers")
        numbers = rng.sample(range(100, 1000), 8)  # so that each run has its own placement
        self.near_keys = [f"{NEAR_PREFIX}{number}" for number in numbers[:4]]
        self.lock_name, *others = (f"{PREFIX}:{number}" for number in numbers[4:])
        self.keys = [*self.near_keys, *others, f"lock:{self.lock_name}"]
        self._values: list[Value] = []
        self._replaced = Counter[str]()
        """For each key, the number of values that preceded its last acknowledged replacement."""
        self._stopped = False

    @property
    def calm(self) -> bool:
        """Whether clients must avoid overload and faults, because requests have to succeed soon."""
        run = self._run
        return not run.faults or self._target.time_s >= run.options.seconds + OVERTIME_S

    def start(self) -> None:
        cluster = self._run.cluster
        network = self._run.cluster.network
        self._run.invariants.state_checker.commits.listeners.append(self._on_change)
        limit = network.window * MAX_TRANSFER_S / (2 * (network.latency + network.quantum))
        limit = min(limit, cluster.settings(cluster.names[0]).max_value_bytes)
        if cluster.small_memory or any(is_reduced(*each) for each in FRAGMENTING_KNOBS):
            limit = 0
        large = 700, *(size for size in LARGE_BYTES if size < limit)
        uncached = self.keys[len(self.near_keys) :]  # their writers never wait for a lease
        for keys, think_s, sizes in (
            (self.keys, 0.02, (0,)),
            (self.keys, 0.1, large),
            (uncached, 0.02, (0, 30, 100)),
            (uncached, 0.1, large),
        ):
            self._target.spawn(self._keep_writing(keys, think_s, sizes))

    def stop(self) -> None:
        self._stopped = True

    async def think(self, mean_s: float) -> None:
        """Wait between two requests. Only a calm client pauses during the recovery."""
        await self._target.idle(self._rng.uniform(0.0, 2 * mean_s))
        if self.calm:
            await self._target.think(self._rng.uniform(0.0, 2 * CALM_THINK_S))

    # -- guarantees

    def new_value(self, size: int = 0, leased_key: str = "") -> Value:
        number = len(self._values)
        padding = self._rng.randbytes(size // 2).hex()
        self._values.append(Value(number, f"v{number}:{padding}", leased_key))
        return self._values[-1]

    @contextmanager
    def replacing(self, keys: Iterable[str], request: str) -> Iterator[None]:
        """Check a write that replaces or deletes ``keys``, unless it raises an exception."""
        timeline = self._timeline
        number = len(self._values)
        before = {key: timeline.current(key.encode()) for key in keys}
        yield
        self._target.counts["common key writes"] += 1
        for key, old in before.items():
            self._replaced[key] = max(self._replaced[key], number)
            if old and (new := timeline.current(key.encode())) and new.version == old.version:
                self._target.violation("acknowledged write had no effect", f"{key}: {request}")

    def _on_change(self, change: Change) -> None:
        for key, entry in change.items():
            is_string = entry and type(entry.value) is bytes and PREFIX.encode() in key
            if not (entry and is_string and (found := _NUMBER.match(entry.value))):
                continue
            value = self._values[int(found[1])]
            if not entry.value.startswith(value.text.encode()):
                value.forbidden = "value corrupted"
            elif not value.stored and value.number < self._replaced[value.leased_key]:
                value.forbidden = "refresh lease survived a write"
            value.stored = True
            self._target.counts["values above 64 KB"] += len(value.text) > 2**16
            if value.forbidden:
                self._target.violation(value.forbidden, f"{key!r} has {entry!r:.100}")

    def check_read(self, key: str, value: bytes | None, first: int) -> None:
        """Check a read that began at the timeline position ``first``. A collection is a miss."""
        window = key.encode(), first, self._timeline.position
        self._target.counts["common key reads"] += 1
        if value not in self._timeline.strings(*window):
            details = f"{key} returned {value!r:.60}, but had {self._timeline.describe(*window)}"
            self._target.violation("read of a common key not linearizable", details)

    # -- requests

    async def _keep_writing(self, keys: list[str], think_s: float, sizes: tuple[int, ...]) -> None:
        target = self._target
        rng = self._rng
        client = target.python_client([rng.choice(target.nodes)], target.process, timeout=1.0)
        while not self._stopped:
            with suppress(Rejected, OutcomeUnknown, raftcache.Error):
                await self._write(client, keys, 0 if self.calm else rng.choice(sizes))
            await self.think(think_s)

    async def _write(self, client: raftcache.AsyncClient, keys: list[str], size: int) -> None:
        rng = self._rng
        node = self._rng.choice(self._target.nodes)
        a, b = rng.sample(keys, 2)
        send: Callable[[str], Awaitable[None]] = partial(self._send_resp, node)
        if (roll := rng.random()) < 0.12:
            send = partial(self._send_http, node)
            template = rng.choice(HTTP)
        elif roll < 0.22:
            send = partial(self._send_memcached, node)
            template = rng.choice(MEMCACHED)
        elif roll < 0.4:
            send = partial(_call, client)
            template = rng.choice(PYTHON)
        elif roll < 0.48 and not self._run.options.clients:
            send = partial(_call, client)
            template = rng.choice(("flush", "command FLUSHALL"))
        elif roll < 0.78:
            template = "; ".join(rng.choices(COMMANDS + ANY_TYPE, k=rng.choice((1, 1, 2))))
        else:
            kind = rng.randrange(len(BY_TYPE))
            template = rng.choice(ANY_TYPE if rng.random() < 0.3 else BY_TYPE[kind])
            if rng.random() < 0.75:  # on the other keys, collections do not last long
                a, b = rng.sample([f"{PREFIX}:type{kind}{name}" for name in "ab"], 2)
        replaced = [key for key, field in ((a, "{A}"), (b, "{B}")) if field in template]
        if "flush" in template.lower():
            replaced = [x for x in self.keys if "FLUSHALL" in template or not x.startswith("lock:")]
        refill = await self._lease(node, rng.choice(replaced)) if replaced else None
        value = self.new_value(size * ("{v}" in template))
        fields = {"n": value.number, "v": value.text, "size": len(value.text)}
        request = template.format(a=a, A=a, b=b, B=b, ttl=rng.choice(TTLS_MS), **fields)
        self._target.log(summary := f"write {value.number} on {node}: {request!r:.200}")
        try:
            with self.replacing(replaced, summary):
                await send(request)
        except (Rejected, raftcache.NotApplied) as error:
            value.forbidden = "rejected write applied"
            if value.stored:
                self._target.violation(value.forbidden, f"{summary}: {error!r}")
        if refill:
            await self._send_http(node, refill)

    async def _lease(self, node: str, key: str) -> str | None:
        """Sometimes obtain the refresh lease of ``key``, and return the request that uses it."""
        entry = self._timeline.current(key.encode())
        if (entry and not entry.deadline) or self._rng.random() < 0.5:
            return None
        response = await self._target.http(node, "GET", f"/v1/keys/{key}?recache=99s")
        if token := int(response.headers.get(b"raftcache-recache-token", 0)):
            self._target.counts["writes under a refresh lease"] += 1
            return f"PUT {key}?recache_token={token} {self.new_value(leased_key=key).text}"
        return None

    # Like an unknown outcome, an error reply may follow partial effects.

    async def _send_http(self, node: str, request: str) -> None:
        method, path, *body = request.split()
        with self._target.detect_hang(node, f"{method} {path}"):
            path = f"/v1/keys/{path}"
            data = "".join(body).encode()
            response = await self._target.http(node, method, path, data, timeout_s=TIMEOUT_S)
        if response.status not in (200, 201, 204, 404):
            raise (OutcomeUnknown if response.status == 504 else Rejected)(str(response))

    async def _send_memcached(self, node: str, request: str) -> None:
        with self._connect(node, "memcached", request) as connection:
            (reply,) = await connection.exchange(f"{request}\r\n".encode(), TIMEOUT_S)
        raise_failure(reply)
        if b"ERROR" in reply[0]:
            raise OutcomeUnknown(str(reply))

    async def _send_resp(self, node: str, request: str) -> None:
        """Send commands as a pipeline, a transaction, or a script that declares some keys."""
        commands: list[Any] = [each.split() for each in request.split(";")]
        if (roll := self._rng.random()) < 0.3:
            commands = [["MULTI"], *commands, ["EXEC"]]
        elif roll < 0.6:
            words = [word for command in commands for word in (*command, ";")]
            keys = [word for word in words if PREFIX in word and self._rng.random() < 0.5]
            commands = [["EVAL", SCRIPT, len(keys), *keys, *words]]
        with self._connect(node, "resp", request) as connection:
            replies = await send_pipeline(connection, commands, TIMEOUT_S)
        codes = [each.code for each in replies if isinstance(each, Error)]
        # A script keeps the writes that preceded an OOM error.
        if len(codes) == len(replies) and {*codes} <= {*NOT_APPLIED_CODES} - {b"OOM"}:
            raise Rejected(str(replies))
        if codes or (roll < 0.3 and any(isinstance(each, Error) for each in replies[-1])):
            raise OutcomeUnknown("error reply")

    @contextmanager
    def _connect(self, node: str, protocol: str, request: str) -> Iterator[RequestConnection]:
        parser = RespReader if protocol == "resp" else ReplyReader
        connection = RequestConnection(self._target.address(node, protocol), parser)
        try:
            with self._target.detect_hang(node, f"{request!r:.100}"):
                yield connection
        finally:
            connection.abort()


async def _call(client: raftcache.AsyncClient, request: str) -> None:
    async def move(tx: raftcache.AsyncTransaction[bytes], a: str, b: str, value: str) -> None:
        tx.delete(a)
        tx.set(b, value)

    match request.split():
        case "transaction", *args:
            await client.transaction(move)(*args)
        case "set_many", *keys, value:
            await client.set_many(dict.fromkeys(keys, value))
        case "delete_many", *keys:
            await client.delete_many(keys)
        case "delete_prefix", prefix:
            await client.delete_prefix(prefix, timeout=1.0)
        case method, *args:
            await getattr(client, method)(*args)
