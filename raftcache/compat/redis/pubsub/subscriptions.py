"""The subscribers on a node, by channel and by pattern.

A message may have thousands of subscribers. Messages therefore wait in a single FIFO queue and are
delivered within the time budget of each event-loop tick. The ``channels`` module limits the
published messages in that queue by delaying publishers.

Patterns are indexed by their literal prefix, so a message is matched only against the patterns
whose prefix matches its channel name. ``max_user_pattern_bytes`` limits the cost of
that matching (see ``pattern_cost``).
"""

import re
from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final, Protocol

from raftcache.cache.keyspace.glob import Glob, literal_prefix
from raftcache.cluster.messages import Publication, Topic
from raftcache.cluster.prefixes import PrefixIndex
from raftcache.runtime.buggify import mark
from raftcache.runtime.tick import Tick
from raftcache.server.acl import User

MAX_NOTIFICATION_BYTES: Final = 32 * 1024 * 1024
"""Writes cannot wait for subscribers, so a larger backlog of notifications disconnects them."""
MESSAGE_BYTES: Final = 128
"""Memory per message, excluding its channel and data."""
MIN_PATTERN_COST: Final = 64
"""Minimum bytes that a pattern counts toward ``max_user_pattern_bytes``."""
STEP: Final = 32
"""Subscribers, patterns or channels processed between checks of the tick's time budget."""
_EVENT: Final = re.compile(rb"__key(space|event)@(\d{1,2})__:")


class Delivery:
    """A message for the subscribers of its channel, or of one ``pattern``."""

    __slots__ = ("encoded", "message", "pattern")

    def __init__(self, message: Publication, pattern: bytes | None = None) -> None:
        self.message = message
        self.pattern = pattern
        self.encoded: dict[bool, bytes] = {}
        """The encoded message, shared by all subscribers. The key is True for RESP3."""


class Subscriber(Protocol):
    """A subscribed client."""

    def on_message(self, delivery: Delivery) -> None: ...

    def disconnect(self) -> None:
        """Close the connection, because the client may have missed a message."""
        ...


def matches_keyspace_events(topic: Topic, name: bytes) -> bool:
    """Return whether a subscription may match keyspace notifications."""
    literal = literal_prefix(name) if topic is Topic.PATTERN else name
    matches = name.startswith(b"__key") or (literal != name and b"__key".startswith(literal))
    return matches and topic is not Topic.SHARD_CHANNEL


def may_receive(user: User, message: Publication) -> bool:
    """Unlike Redis, withhold keyspace notifications for keys that ``user`` may not access."""
    if (event := _EVENT.match(message.channel)) is None:
        return True
    key = message.channel[event.end() :] if event[1] == b"space" else message.data
    return user.can_see(key, int(event[2]))


def names_hidden_key(user: User, channel: bytes) -> bool:
    """Return whether ``channel`` is the keyspace channel of a key that ``user`` may not access."""
    event = _EVENT.match(channel)
    if event is None or event[1] != b"space":
        return False
    return not user.can_see(channel[event.end() :], int(event[2]))


def pattern_cost(pattern: bytes) -> int:
    """Return the charge toward ``max_user_pattern_bytes``, which is 0 for a mere prefix."""
    if pattern.removesuffix(b"*") == literal_prefix(pattern):
        return 0
    return max(len(pattern), MIN_PATTERN_COST)


def size_of(messages: Sequence[Publication]) -> int:
    """Return the memory used by ``messages``, in bytes."""
    return sum(MESSAGE_BYTES + len(each.channel) + len(each.data) for each in messages)


class _WorkQueue:
    """A queue that runs generators sequentially, within the time budget of each event-loop tick."""

    def __init__(self, tick: Tick, *, long: bool) -> None:
        self._tick = tick
        self._long = long
        self._work: deque[Iterator[None]] = deque()

    def add(self, work: Iterator[None]) -> None:
        self._work.append(work)
        if len(self._work) == 1:
            self._run()

    def _run(self) -> None:
        while self._work:
            for _ in self._work[0]:
                if self._tick.exhausted:
                    self._tick.defer(self._run, long=self._long)
                    return
            self._work.popleft()


class Subscriptions:
    """The subscriptions and delivery queue of a node."""

    def __init__(self, tick: Tick) -> None:
        self.topics: dict[Topic, dict[bytes, dict[Subscriber, None]]] = {x: {} for x in Topic}
        """The subscribers, by kind of subscription and by channel or pattern."""
        self.keyspace_subscribers: dict[Subscriber, int] = {}
        """Number of subscriptions that can match keyspace notifications, by subscriber."""
        self._globs: dict[bytes, Glob] = {}
        self._patterns: PrefixIndex[bytes] = PrefixIndex()
        self._deliveries = _WorkQueue(tick, long=False)
        self._searches = _WorkQueue(tick, long=True)
        """Searches have their own queue, so that they do not delay messages."""
        self.queued_bytes = 0
        """Memory used by the messages awaiting delivery."""
        self._notification_bytes = 0

    def add(self, topic: Topic, name: bytes, subscriber: Subscriber) -> None:
        """Add a subscription, which must not already exist."""
        self.topics[topic].setdefault(name, {})[subscriber] = None
        if topic is Topic.PATTERN and name not in self._globs:
            self._globs[name] = Glob(name)
            self._patterns.add(literal_prefix(name), name)
        if matches_keyspace_events(topic, name):
            self.keyspace_subscribers[subscriber] = self.keyspace_subscribers.get(subscriber, 0) + 1

    def remove(self, topic: Topic, name: bytes, subscriber: Subscriber) -> None:
        subscribers = self.topics[topic][name]
        del subscribers[subscriber]
        if matches_keyspace_events(topic, name) and (
            remaining := self.keyspace_subscribers.pop(subscriber) - 1
        ):
            self.keyspace_subscribers[subscriber] = remaining
        if not subscribers:
            del self.topics[topic][name]
            if topic is Topic.PATTERN:
                del self._globs[name]
                self._patterns.remove(literal_prefix(name), name)

    def compiled_bytes(self, pattern: bytes) -> int:
        """Return the memory used by the compiled form of a subscribed pattern."""
        return self._globs[pattern].size

    def disconnect_all(self) -> None:
        """Disconnect all subscribers, because they may have missed a message."""
        subscriber_sets = (each for names in self.topics.values() for each in names.values())
        for subscriber in {each: None for subscribers in subscriber_sets for each in subscribers}:
            mark("subscriber disconnected after possible message loss")
            subscriber.disconnect()

    def receivers(self, message: Publication) -> int:
        """Return the number of deliveries that ``message`` would currently cause."""
        return sum(len(subscribers) for _, subscribers in self._matching_subscribers(message))

    def _matching_subscribers(
        self, message: Publication
    ) -> Iterator[tuple[bytes | None, dict[Subscriber, None]]]:
        """Yield (pattern or None, subscribers). Empty items let the caller check its budget."""
        topic = Topic.SHARD_CHANNEL if message.sharded else Topic.CHANNEL
        yield None, self.topics[topic].get(message.channel, {})
        if message.sharded:
            return
        index = self._patterns
        channel = message.channel
        candidates = [each for prefix in index.prefixes_of(channel) for each in index[prefix]]
        step = max(1, STEP // (1 + len(channel) // 1024))  # matching takes time per byte
        for count, pattern in enumerate(candidates, 1):
            if (glob := self._globs.get(pattern)) is not None and glob.matches(channel):
                yield pattern, self.topics[Topic.PATTERN].get(pattern, {})
            elif count % step == 0:
                yield None, {}

    # -- delivery queue

    def deliver(
        self,
        messages: Sequence[Publication],
        done: Callable[[list[int]], object] | None = None,
        only: Container[object] | None = None,
    ) -> None:
        """Queue ``messages``, for ``only`` those subscribers if given.

        ``done`` receives the number of receivers of each message.
        """
        size = size_of(messages)
        self.queued_bytes += size
        self._deliveries.add(self._delivery_steps(messages, size, done, only))

    def notify(self, messages: Sequence[Publication]) -> None:
        """Deliver keyspace notifications, or disconnect subscribers if the backlog is full."""
        if self._notification_bytes > MAX_NOTIFICATION_BYTES:
            for subscriber in [*self.keyspace_subscribers]:
                subscriber.disconnect()
            return
        size = size_of(messages)
        self._notification_bytes += size

        def done(_counts: list[int]) -> None:
            self._notification_bytes -= size

        self.deliver(messages, done)

    def _delivery_steps(
        self,
        messages: Sequence[Publication],
        size: int,
        done: Callable[[list[int]], object] | None,
        only: Container[object] | None,
    ) -> Iterator[None]:
        counts = []
        for message in messages:
            count = 0
            for pattern, subscribers in self._matching_subscribers(message):
                delivery = Delivery(message, pattern)
                for subscriber in [*subscribers]:
                    if subscriber in subscribers and (only is None or subscriber in only):
                        subscriber.on_message(delivery)
                        count += 1
                        if count % STEP == 0:
                            yield
                yield
            counts.append(count)
        self.queued_bytes -= size
        if done is not None:
            done(counts)

    def find(
        self, topic: Topic, pattern: bytes, user: User, done: Callable[[list[bytes]], object]
    ) -> None:
        """Call ``done`` with the names that match ``pattern`` and reveal no hidden key."""

        def search_steps() -> Iterator[None]:
            glob = Glob(pattern)
            names = [*self.topics[topic]]
            found = list[bytes]()
            for start in range(0, len(names), STEP):
                visible = (x for x in names[start : start + STEP] if not names_hidden_key(user, x))
                found += filter(glob.matches, visible)
                yield
            done(found)

        self._searches.add(search_steps())
