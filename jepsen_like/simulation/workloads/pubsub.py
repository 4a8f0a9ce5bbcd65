"""Clients that listen: to messages and events of keys, and to changes of the keys that they track.

``Messengers``: publishers write a number to a key and publish it. A subscriber has to hear the
numbers of each publisher in order and once, and be able to read what it hears. It may miss neither
a message nor an event of those keys, unless its connection is closed.

``Trackers``: counters are incremented, and kept in the memory of clients that track them. No copy
may be older than a client's own write, nor than what was acknowledged a while ago.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.simulation.cluster import RESP_PORT, Cluster
from jepsen_like.simulation.commands.resp import Error, Null, packed
from jepsen_like.simulation.commands.wire import CONNECT_S, Wire
from jepsen_like.simulation.workloads.self_checking import DRIFT, SelfCheckingClient
from jepsen_like.simulation.workloads.target import SimTarget

CHANNEL: Final = b"numbers"
LAST_S: Final = 6.0
"""Time after the last fault within which a subscriber has all messages, or is disconnected."""
LOOK_S: Final = 0.1

Args = tuple[bytes, ...]


class Listening(Wire):
    """A connection whose pushed messages go to ``on_push`` at once."""

    def __init__(self, node: str, on_push: Callable[[list[Any]], None]) -> None:
        super().__init__(node)
        self._on_push = on_push
        self.on_reply: Callable[[Any], None] = lambda reply: None
        """Sees each reply at its place among them."""

    def data_received(self, data: bytes) -> None:
        for reply in self._reader.feed(data):
            if isinstance(reply, list) and reply[0] in (b"message", b"pmessage", b"invalidate"):
                self._on_push(reply)
            else:
                self.on_reply(reply)
                self._replies.append(reply)
        self._wake()

    def send(self, *commands: Args) -> None:
        """Send a pipeline."""
        self.transport.write(b"".join(map(packed, commands)))

    async def ask(self, *commands: Args) -> list[Any]:
        """The replies to a pipeline. ``Unknown``: one is an error, or does not come."""
        self.send(*commands)
        replies = [await self.reply() for _ in commands]
        if any(isinstance(reply, Error) for reply in replies):
            raise Unknown("an error")
        return replies


class Listener(SelfCheckingClient):
    """A client with several connections at a time, each of which lasts until something fails."""

    def _keep_connected(
        self, use: Callable[[Listening], Any], on_push: Callable[[Listening, list[Any]], None]
    ) -> None:
        async def run() -> None:
            while not self._stopped:
                await self._pause()
                with suppress(OSError, TimeoutError, Refused, Unknown):
                    wire = await self._connect(on_push)
                    try:
                        await use(wire)
                    finally:
                        wire.transport.abort()
            for client in self._clients.values():
                await client.close()

        self._target.spawn(run())

    async def _connect(self, on_push: Callable[[Listening, list[Any]], None]) -> Listening:
        node = self._random.choice(self._target.nodes)
        wire = Listening(node, lambda push: on_push(wire, push))
        async with asyncio.timeout(CONNECT_S):
            await asyncio.get_running_loop().create_connection(lambda: wire, node, RESP_PORT)
        return wire


class Sent(NamedTuple):
    """A number that was written to ``key`` and published, both with success."""

    key: bytes
    number: int
    at: float
    """Time at which its commands were sent."""


@dataclass(slots=True)
class Heard:
    """What a subscriber's connection has got."""

    numbers: dict[bytes, list[int]] = field(default_factory=dict)
    events: Counter[bytes] = field(default_factory=Counter)


class Messengers(Listener):
    """Two publishers and three subscribers. Each connection of a publisher has a key of its own."""

    prefix = "published"

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        super().__init__(cluster, target)
        self._sent: list[Sent] = []
        self._written: Counter[bytes] = Counter()
        """Writes to each key that were sent."""
        self._read: dict[tuple[bytes, int], int] = {}
        """The number that was read after one was heard, where it was lower."""
        self._heard: dict[Listening, Heard] = {}
        self._notifies = False

    def start(self) -> None:
        """Begin to publish and to listen."""
        for _ in range(2):
            self._keep_connected(self._publish, lambda wire, push: None)
        for _ in range(3):
            self._keep_connected(self._subscribe, self._hear)

    async def _publish(self, wire: Listening) -> None:
        key = next(self._names).encode()
        if not self._notifies and self._random.random() < 0.4:
            await wire.ask((b"config", b"set", b"notify-keyspace-events", b"K$"))
            self._notifies = True
        for _ in range(self._random.randint(1, 30)):
            if self._stopped:
                return
            first, at = self._written[key] + 1, self._scheduler.now
            numbers = range(first, first + self._random.choice((1, 1, 4)))
            self._written[key] += len(numbers)
            await wire.ask(*(each for number in numbers for each in self._commands(key, number)))
            self._sent += (Sent(key, number, at) for number in numbers)
            self._judge_reads()
            await self._pause()

    def _commands(self, key: bytes, number: int) -> list[Args]:
        write, way = (b"set", key, b"%d" % number), self._random.random()
        publish = b"publish", CHANNEL, b"%b %d" % (key, number)
        if way < 0.5:
            return [write, publish]
        if way < 0.8:
            return [(b"multi",), publish, write, (b"exec",)]
        never = b"publish", CHANNEL, key + b" 0"
        if way < 0.9:
            return [(b"watch", key), write, (b"multi",), never, (b"exec",), publish]
        return [write, (b"multi",), never, (b"discard",), publish]

    def _hear(self, wire: Listening, push: list[Any]) -> None:
        heard, (channel, data) = self._heard[wire], push[-2:]
        if channel != CHANNEL:
            key = channel.partition(b":")[2]
            heard.events[key] += 1
            if heard.events[key] > self._written[key]:
                self._scheduler.violation("an event comes twice", f"of {key!r} at {wire.node}")
            return
        key, text = data.split()
        numbers = heard.numbers.setdefault(key, [])
        if int(text) and numbers and int(text) <= numbers[-1]:
            self._scheduler.violation("a message is out of order", f"{data!r} after {numbers[-1]}")
        self._cluster.counts["messages heard"] += 1
        if int(text):
            numbers.append(int(text))
        if self._random.random() < 0.3 or not int(text):
            self._target.spawn(self._read_back(key, int(text)))

    async def _read_back(self, key: bytes, number: int) -> None:
        """Number 0 is of a transaction that fails, if the write before it has not."""
        if not number:
            self._read[key, self._written[key]] = -1
            return
        with suppress(OSError, TimeoutError, Unknown):
            wire = await self._connect(lambda wire, push: None)
            try:
                (value,) = await wire.ask((b"get", key))
            finally:
                wire.transport.abort()
            if (found := 0 if isinstance(value, Null) else int(value)) < number:
                self._read[key, number] = found
        self._judge_reads()

    def _judge_reads(self) -> None:
        for key, number, _ in self._sent if self._read else ():
            if (found := self._read.pop((key, number), None)) is not None:
                what = "without a commit" if found < 0 else "before it can be read"
                self._scheduler.violation(f"a message is heard {what}", f"{number} of {key!r}")

    async def _subscribe(self, wire: Listening) -> None:
        heard = self._heard[wire] = Heard()
        events = self._notifies and self._random.random() < 0.6
        commands = [self._random.choice(((b"subscribe", CHANNEL), (b"psubscribe", b"num*")))]
        await wire.ask(*commands, *[(b"psubscribe", b"__keyspace@0__:published*")] * events)
        since = self._scheduler.now
        missing = partial(self._missing, heard, since, events)
        try:
            while not self._stopped:
                await asyncio.sleep(5 * LOOK_S)
                await wire.ask((b"ping",))
            ends = self._scheduler.now + LAST_S
            while missing() and self._scheduler.now < ends and not wire.lost:
                await self._target.think(LOOK_S)
            await wire.ask((b"ping",))
            if self._scheduler.now >= ends and (what := missing()):
                self._scheduler.violation("a subscriber misses something", f"{what} at {wire.node}")
        finally:
            for key, number, at in self._sent:
                numbers = heard.numbers.get(key)
                if at > since and numbers and number < numbers[-1] and number not in numbers:
                    self._scheduler.violation("a message is skipped", f"{number} of {key!r}")

    def _missing(self, heard: Heard, since: float, events: bool) -> str:
        due = [each for each in self._sent if each.at > since]
        for key, number, _ in due:
            if number not in heard.numbers.get(key, ()):
                return f"message {number} of {key!r}"
        lacking = Counter(each.key for each in due) - heard.events
        return f"events {lacking}" if events and lacking else ""


class Trackers(Listener):
    """A writer, and three clients that keep its counters in memory and increment them, too."""

    prefix = "tracked"

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        super().__init__(cluster, target)
        self._keys = [name.encode() for name in islice(self._names, 4)]
        self._acknowledged: list[tuple[float, bytes, int]] = []
        self._memories: dict[Listening, dict[bytes, int]] = {}

    def start(self) -> None:
        """Begin to write and to read."""
        self._keep_connected(self._write, lambda wire, push: None)
        for _ in range(3):
            self._keep_connected(self._track, self._forget)

    async def _write(self, wire: Listening) -> None:
        while not self._stopped:
            key = self._random.choice(self._keys)
            (value,) = await wire.ask((b"incr", key))
            self._acknowledged.append((self._scheduler.now, key, value))
            await self._pause()

    def _forget(self, wire: Listening, push: list[Any]) -> None:
        memory = self._memories[wire]
        for key in [*memory] if isinstance(push[1], Null) else push[1]:
            memory.pop(key, None)

    async def _track(self, wire: Listening) -> None:
        memory = self._memories[wire] = {}
        options = self._random.choice(((), (), (b"bcast", b"prefix", b"tracked")))
        await wire.ask((b"hello", b"3"), (b"client", b"tracking", b"on", *options))
        while not self._stopped:
            key = self._random.choice(self._keys)
            commands = [(b"get", each) for each in self._keys if each not in memory]
            commands += [(b"incr", key)] * (self._random.random() < 0.3)
            wire.on_reply = partial(self._keep, memory, [*commands])
            began = self._scheduler.now
            replies = await wire.ask(*commands, (b"ping",))
            if commands and commands[-1][0] == b"incr":
                self._acknowledged.append((self._scheduler.now, key, own := replies[-2]))
                await wire.ask((b"ping",))
                if not options and memory.get(key, own) < own:
                    self._scheduler.violation("a client's memory goes back", f"{key!r} < {own}")
            # The node ran when it answered. When it does again, it has looked at its clock.
            settings = self._cluster.settings(wire.node)
            await self._target.think(LOOK_S + settings.heartbeat_interval)
            await wire.ask((b"ping",))
            promised_s = max(settings.readonly_staleness, 4 * settings.heartbeat_interval)
            self._judge(wire, began - promised_s * (1 + DRIFT))

    def _keep(self, memory: dict[bytes, int], commands: list[Args], reply: Any) -> None:
        if commands and (command := commands.pop(0))[0] == b"get" and not isinstance(reply, Error):
            memory[command[1]] = 0 if isinstance(reply, Null) else int(reply)

    def _judge(self, wire: Listening, before: float) -> None:
        memory = self._memories[wire]
        self._cluster.counts["copies in memory"] += len(memory)
        for at, key, value in self._acknowledged:
            if at < before and memory.get(key, value) < value:
                self._scheduler.violation(
                    "a client's memory is older than promised",
                    f"{key!r} is {memory.pop(key)} at {wire.node}, and was {value} at {at:.3f}",
                )
