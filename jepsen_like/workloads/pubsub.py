"""Workloads for Pub/Sub, keyspace notifications and client-side caching.

In ``PubSubWorkload``, publishers write a number to a key and publish it. A subscriber must receive
each publisher's numbers in order and exactly once, and must be able to read every value that it
receives. It must not miss a message or keyspace notification unless its connection is closed.

In ``TrackingWorkload``, clients increment counters and cache them with ``CLIENT TRACKING``. A
cached value must reflect the client's own writes. It may lag behind other acknowledged writes by at
most ``readonly_staleness`` or 4 heartbeat intervals, whichever is longer.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.resp import Args, Error, Null
from jepsen_like.clients.resp_client import PushConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.self_checking import DRIFT, SelfCheckingClient

CHANNEL: Final = b"numbers"
DELIVERY_TIMEOUT_S: Final = 6.0
"""A message still missing this long after the end is a violation, unless the connection closed."""
POLL_INTERVAL_S: Final = 0.1
PUBLISH_SCRIPT: Final = b"""redis.call(ARGV[1], ARGV[2], KEYS[1] .. ' ' .. ARGV[3])
redis.call('SET', KEYS[1], ARGV[3])
if ARGV[4] == 'isolate' then newproxy() end  -- forces a rerun in a worker process
if ARGV[4] == 'cross' then redis.call('EXISTS', 'a', 'b', 'c') end  -- one at the sequencer
return 1"""


class PushClient(SelfCheckingClient):
    """A client with several concurrent connections, each of which is replaced when it fails."""

    def _keep_connected(
        self,
        use: Callable[[PushConnection], Any],
        on_push: Callable[[PushConnection, list[Any]], None],
    ) -> None:
        async def run() -> None:
            while not self._stopped:
                await self._pause()
                with suppress(OSError, TimeoutError, Rejected, OutcomeUnknown):
                    connection = await self._connect(on_push)
                    try:
                        await use(connection)
                    finally:
                        connection.abort()
            for client in self._clients.values():
                await client.close()

        self._host.spawn(run())

    async def _connect(
        self, on_push: Callable[[PushConnection, list[Any]], None]
    ) -> PushConnection:
        node = self._random.choice(self._host.nodes)
        connection = PushConnection(node, lambda push: on_push(connection, push))
        return await self._host.open(connection, "resp")


class Publication(NamedTuple):
    """A number that a publisher successfully wrote to ``key`` and then published."""

    key: bytes
    number: int
    sent_at: float
    published: bool
    """Whether the message is known to be sent. A script can succeed although it is lost."""


@dataclass(slots=True)
class ReceivedMessages:
    """The messages and notifications received on one subscriber connection."""

    numbers: dict[bytes, list[int]] = field(default_factory=dict)
    events: Counter[bytes] = field(default_factory=Counter)
    subscribed: bool = False
    """Whether the subscriptions are final. Until then, a message may arrive through two of them."""


class PubSubWorkload(PushClient):
    """Two publishers and three subscribers, optionally with keyspace ``notifications``."""

    prefix = "published"

    def __init__(self, host: ClientHost, *, notifications: bool = True) -> None:
        super().__init__(host)
        self._notifications = notifications
        self._channel = CHANNEL + host.namespace.encode()
        self._sent: list[Publication] = []
        self._written: Counter[bytes] = Counter()
        """Number of writes sent, by key."""
        self._stale_reads: dict[tuple[bytes, int], int] = {}
        """The lower number read after each (key, number) message, or -1 for an aborted message."""
        self._received: dict[PushConnection, ReceivedMessages] = {}
        self._notifications_enabled = False
        self._sharded: set[bytes] = set()
        """The keys whose publishers use the shard channel of the same name."""

    def start(self) -> None:
        for _ in range(2):
            self._keep_connected(self._publish, lambda connection, push: None)
        for _ in range(3):
            self._keep_connected(self._subscribe, self._on_message)

    async def _publish(self, connection: PushConnection) -> None:
        key = next(self._names).encode()
        if self._notifications and not self._notifications_enabled and self._random.random() < 0.4:
            await connection.execute((b"config", b"set", b"notify-keyspace-events", b"K$"))
            self._notifications_enabled = True
        for _ in range(self._random.randint(1, 12)):
            if self._stopped:
                return
            first = self._written[key] + 1
            sent_at = self._host.time_s
            numbers = range(first, first + self._random.choice((1, 1, 4)))
            self._written[key] += len(numbers)
            pipeline = {number: self._commands(key, number) for number in numbers}
            await connection.execute(*chain.from_iterable(pipeline.values()))
            for number, commands in pipeline.items():
                scripted = any(PUBLISH_SCRIPT in command for command in commands)
                published = self._was_published(b"%b %d" % (key, number), scripted)
                self._sent.append(Publication(key, number, sent_at, published))
            self._check_reads()
            await self._pause()

    def _was_published(self, data: bytes, scripted: bool) -> bool:
        """Return whether the message ``data`` of an acknowledged command is known to be sent."""
        del data
        return not scripted

    def _commands(self, key: bytes, number: int) -> list[Args]:
        write = (b"set", key, b"%d" % number)
        roll = self._random.random()
        if number == 1 and self._random.random() < 0.25:
            self._sharded.add(key)
        verb = b"spublish" if key in self._sharded else b"publish"
        publish = verb, self._channel, b"%b %d" % (key, number)
        rerun = self._random.choice((b"", b"isolate", b"cross"))
        call = b"eval", PUBLISH_SCRIPT, b"1", key, verb, self._channel
        script = *call, b"%d" % number, rerun
        if roll < 0.3:
            return [write, publish]
        if roll < 0.55:
            return [script]
        if roll < 0.8:
            body = self._random.choice(([publish, write], [script]))
            spans_groups = [(b"exists", b"a", b"b", b"c")] * (self._random.random() < 0.3)
            return [(b"multi",), *body, *spans_groups, (b"exec",)]
        aborted_publish = verb, self._channel, key + b" 0"
        if roll < 0.9:
            return [(b"watch", key), write, (b"multi",), aborted_publish, (b"exec",), publish]
        return [write, (b"multi",), aborted_publish, (b"discard",), publish]

    def _on_message(self, connection: PushConnection, push: list[Any]) -> None:
        received = self._received[connection]
        channel, data = push[-2:]
        if channel != self._channel:
            key = channel.partition(b":")[2]
            received.events[key] += 1
            if received.events[key] > self._written[key]:
                self._host.violation(
                    "duplicate keyspace notification", f"{key!r} on {connection.node}"
                )
            return
        if not received.subscribed:
            return
        key, text = data.split()
        numbers = received.numbers.setdefault(key, [])
        if (push[0] == b"smessage") != (key in self._sharded):
            self._host.violation("message delivered on the wrong channel", repr(push))
        if int(text) and numbers and int(text) <= numbers[-1]:
            self._host.violation(
                "Pub/Sub message delivered out of order",
                f"received {data!r} after message {numbers[-1]}; expected a higher number",
            )
        self._host.counts["messages received"] += 1
        if int(text):
            numbers.append(int(text))
        if self._random.random() < 0.3 or not int(text):
            self._host.spawn(self._read_back(key, int(text)))

    async def _read_back(self, key: bytes, number: int) -> None:
        """Check that the write of ``number`` is visible once its message has been received.

        The number 0 is published only by transactions that must abort. A suspected violation is
        reported only once the publisher's write is known to have succeeded.
        """
        if not number:
            self._stale_reads[key, self._written[key]] = -1
            return
        with suppress(OSError, TimeoutError, OutcomeUnknown):
            connection = await self._connect(lambda connection, push: None)
            try:
                (value,) = await connection.execute((b"get", key))
            finally:
                connection.abort()
            if (found := 0 if isinstance(value, Null) else int(value)) < number:
                self._stale_reads[key, number] = found
        self._check_reads()

    def _check_reads(self) -> None:
        for key, number, *_ in self._sent if self._stale_reads else ():
            if (found := self._stale_reads.pop((key, number), None)) is not None:
                problem = (
                    "from an aborted transaction" if found < 0 else "before its write was visible"
                )
                self._host.violation(f"message delivered {problem}", f"{number} of {key!r}")

    async def _subscribe(self, connection: PushConnection) -> None:
        received = self._received[connection] = ReceivedMessages()
        events = self._notifications_enabled and self._random.random() < 0.6
        namespace = self._host.namespace.encode()
        subscriptions = [(b"", self._channel), (b"p", b"n?m*" + namespace)]
        (kind, name), (other_kind, other) = self._random.sample(subscriptions, 2)
        commands: list[Args] = [(b"hello", self._random.choice((b"2", b"3")))]
        # A canceled or repeated subscription must not cause a second delivery.
        commands += (other_kind + b"subscribe", other), (other_kind + b"unsubscribe", other)
        commands += [(kind + b"subscribe", name)] * 2 + [(b"ssubscribe", self._channel)]
        await connection.execute(
            *commands, *[(b"psubscribe", b"__keyspace@0__:published%b*" % namespace)] * events
        )
        since = self._host.time_s
        received.subscribed = True
        missing = partial(self._missing, received, since, events)
        try:
            while not self._stopped:
                await asyncio.sleep(5 * POLL_INTERVAL_S)
                await connection.execute((b"ping",))
            deadline = self._host.time_s + DELIVERY_TIMEOUT_S
            while missing() and self._host.time_s < deadline and not connection.lost:
                await self._host.think(POLL_INTERVAL_S)
            await connection.execute((b"ping",))
            if self._host.time_s >= deadline and (problem := missing()):
                self._host.violation(
                    "message or notification not delivered", f"{problem} on {connection.node}"
                )
        finally:
            for key, number, *_ in self._expected(since):
                numbers = received.numbers.get(key)
                if numbers and number < numbers[-1] and number not in numbers:
                    self._host.violation(
                        "subscriber missed a Pub/Sub message", f"{number} of {key!r}"
                    )

    def _expected(self, since: float) -> list[Publication]:
        return [each for each in self._sent if each.published and each.sent_at > since]

    def _missing(self, received: ReceivedMessages, since: float, events: bool) -> str:
        expected = self._expected(since)
        for key, number, *_ in expected:
            if number not in received.numbers.get(key, ()):
                return f"message {number} of {key!r}"
        undelivered = Counter(each.key for each in expected) - received.events
        return f"notifications {undelivered}" if events and undelivered else ""


class TrackingWorkload(PushClient):
    """One client that increments counters, and three that also cache them."""

    prefix = "tracked"

    def __init__(self, host: ClientHost) -> None:
        super().__init__(host)
        self._keys = [name.encode() for name in islice(self._names, 4)]
        self._acknowledged: list[tuple[float, bytes, int]] = []
        self._caches: dict[PushConnection, dict[bytes, int]] = {}

    def start(self) -> None:
        self._keep_connected(self._write, lambda connection, push: None)
        for _ in range(3):
            self._keep_connected(self._track, self._invalidate)

    async def _write(self, connection: PushConnection) -> None:
        while not self._stopped:
            key = self._random.choice(self._keys)
            (value,) = await connection.execute((b"incr", key))
            self._acknowledged.append((self._host.time_s, key, value))
            await self._pause()

    def _invalidate(self, connection: PushConnection, push: list[Any]) -> None:
        cache = self._caches[connection]
        for key in [*cache] if isinstance(push[1], Null) else push[1]:
            cache.pop(key, None)

    async def _track(self, connection: PushConnection) -> None:
        cache = self._caches[connection] = {}
        options = self._random.choice(((), (), (b"bcast", b"prefix", b"tracked")))
        await connection.execute((b"hello", b"3"), (b"client", b"tracking", b"on", *options))
        while not self._stopped:
            key = self._random.choice(self._keys)
            commands = [(b"get", each) for each in self._keys if each not in cache]
            commands += [(b"incr", key)] * (self._random.random() < 0.3)
            connection.on_reply = partial(self._store_reply, cache, [*commands])
            began = self._host.time_s
            replies = await connection.execute(*commands, (b"ping",))
            if commands and commands[-1][0] == b"incr":
                self._acknowledged.append((self._host.time_s, key, written := replies[-2]))
                await connection.execute((b"ping",))
                if not options and cache.get(key, written) < written:
                    self._host.violation("client cache misses own write", f"{key!r} < {written}")
            # The node was running when it replied. By its next reply, it has checked its clock.
            setting = partial(self._host.duration_setting, connection.node)
            await asyncio.sleep(POLL_INTERVAL_S + setting("heartbeat_interval"))
            await connection.execute((b"ping",))
            bound_s = max(setting("readonly_staleness"), 4 * setting("heartbeat_interval"))
            self._check_cache(connection, began - bound_s * (1 + DRIFT))
            await self._host.think(0.0)

    def _store_reply(self, cache: dict[bytes, int], commands: list[Args], reply: Any) -> None:
        if commands and (command := commands.pop(0))[0] == b"get" and not isinstance(reply, Error):
            cache[command[1]] = 0 if isinstance(reply, Null) else int(reply)

    def _check_cache(self, connection: PushConnection, before: float) -> None:
        cache = self._caches[connection]
        self._host.counts["client cache entries checked"] += len(cache)
        for acknowledged_at, key, value in self._acknowledged:
            if acknowledged_at < before and cache.get(key, value) < value:
                self._host.violation(
                    "client cache too stale",
                    f"a client still caches the value {cache.pop(key)} for {key!r}; expected an"
                    f" invalidation from {connection.node}, because a write of {value} was"
                    f" acknowledged at {acknowledged_at:.3f} s",
                )
