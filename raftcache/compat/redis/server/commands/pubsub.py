"""Pub/Sub commands (https://redis.io/docs/latest/develop/pubsub/).

``compat.redis.pubsub.channels`` delivers messages to all nodes. A message is sent only after the
client's preceding commands have completed, or after its transaction or script has committed. A
subscriber can therefore read everything that was written before the message.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftcache.cache.errors import LimitError
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, Glob
from raftcache.cache.keyspace.notifications import notifications_enabled
from raftcache.cache.ops import REVOKED, Result, Status, decode_keys
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Interest, Publication, Topic
from raftcache.compat.redis.commands.plans import check_value
from raftcache.compat.redis.commands.rendering import REVOKED_ERROR
from raftcache.compat.redis.commands.spec import (
    MAX_NAMES,
    MEMBERS_KNOWN,
    SERVER,
    TABLE,
    CommandSpec,
)
from raftcache.compat.redis.pubsub.channels import MAX_LISTED_BYTES
from raftcache.compat.redis.pubsub.subscriptions import (
    MESSAGE_BYTES,
    Delivery,
    matches_keyspace_events,
    may_receive,
    names_hidden_key,
    pattern_cost,
)
from raftcache.compat.redis.server import permissions
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.sentinel import (
    EVENT_CHANNELS,
    SWITCH_MASTER,
    FailoverAnnouncer,
)
from raftcache.compat.redis.server.plans import Plan, multi_step
from raftcache.compat.redis.server.replies import (
    EMPTY,
    FAILURES,
    NULL,
    Confirmations,
    RedisError,
    array,
    bulk,
    checked,
    error,
    integer,
    push_message,
)
from raftcache.compat.redis.server.session import Session
from raftcache.runtime.buggify import mark
from raftcache.server.acl import RequiredPermissions

_command = partial(CommandSpec, "pubsub")

MAX_SUBSCRIPTIONS: Final = 32_768
MAX_SUBSCRIBED_BYTES: Final = 16 * 1024 * 1024
"""Limits on a client's channels and patterns, all of which ``UNSUBSCRIBE`` returns at once."""
MAX_PATTERNS_PER_COMMAND: Final = 64
"""Bounds the time that one ``PSUBSCRIBE`` spends compiling patterns."""
SUBSCRIPTION_BYTES: Final = {Topic.CHANNEL: 450, Topic.PATTERN: 900, Topic.SHARD_CHANNEL: 450}
"""Memory overhead of a subscription, excluding its name and its compiled pattern."""
BATCH_BYTES: Final = 512 * 1024
"""Maximum size of a batch of messages. A larger message is sent in a batch of its own."""
INVALIDATIONS: Final = b"__redis__:invalidate"
RESERVED_CHANNELS: Final = EVENT_CHANNELS | {INVALIDATIONS}
"""Channels on which clients may not publish."""
FEEDS_UNAVAILABLE: Final = "CLUSTERDOWN This node is not receiving the change feeds of all groups"
_PREFIXES: Final = {Topic.CHANNEL: b"", Topic.PATTERN: b"p", Topic.SHARD_CHANNEL: b"s"}
_NO_MAJORITY: Final = "CLUSTERDOWN This node cannot reach a majority of the cluster"
_FAILURES: Final = {
    Status.UNAVAILABLE: error(f"{_NO_MAJORITY}; the message was not sent"),
    Status.UNKNOWN: FAILURES[Status.UNKNOWN],
}


class PatternQuotas:
    """Enforces ``max_user_pattern_bytes``, counting each pattern once per user."""

    def __init__(self, backend: Backend) -> None:
        self._limit = backend.limits.max_user_pattern_bytes
        self._subscriptions: Counter[tuple[bytes, bytes]] = Counter()
        """Number of subscriptions, by user name and pattern."""
        self._used: Counter[bytes] = Counter()

    def check(self, user: bytes, patterns: Sequence[bytes]) -> None:
        """Raise ``LimitError`` if adding ``patterns`` would exceed the quota of ``user``."""
        new = (each for each in {*patterns} if (user, each) not in self._subscriptions)
        if self._used[user] + sum(map(pattern_cost, new)) > self._limit:
            raise LimitError(
                f"ERR the user's patterns would exceed max_user_pattern_bytes ({self._limit})."
                " Use patterns of the form prefix* instead."
            )

    def add(self, user: bytes, pattern: bytes) -> None:
        if cost := pattern_cost(pattern):
            self._subscriptions[user, pattern] += 1
            if self._subscriptions[user, pattern] == 1:
                self._used[user] += cost

    def remove(self, user: bytes, pattern: bytes) -> None:
        if cost := pattern_cost(pattern):
            self._subscriptions[user, pattern] -= 1
            if not self._subscriptions[user, pattern]:
                del self._subscriptions[user, pattern]
                self._used[user] -= cost
                if not self._used[user]:
                    del self._used[user]


class Subscriber:
    """The subscriptions of one client. Implements ``subscriptions.Subscriber``."""

    def __init__(self, session: Session) -> None:
        assert session.connection is not None
        self._session = session
        self._connection = session.connection
        self._registry = session.backend.redis.channels.subscriptions
        self._quotas = session.backend.shared(PatternQuotas)
        self.names: dict[Topic, dict[bytes, bytes]] = {topic: {} for topic in Topic}
        """The subscribed channels and patterns, each mapped to the name of the subscribing user."""
        self.bytes = 0
        """Memory used by the subscriptions."""
        self.name_bytes = 0

    def __len__(self) -> int:
        return sum(map(len, self.names.values()))

    def count(self, topic: Topic) -> int:
        """Return the count for a confirmation, in which shard channels are counted separately."""
        shards = len(self.names[Topic.SHARD_CHANNEL])
        return shards if topic is Topic.SHARD_CHANNEL else len(self) - shards

    def add(self, topic: Topic, name: bytes) -> None:
        """Subscribe to a channel or pattern, unless already subscribed."""
        if name not in self.names[topic]:
            user = self.names[topic][name] = self._session.user.name
            self._registry.add(topic, name, self)
            self.bytes += self._size_of(topic, name)
            self.name_bytes += len(name)
            if topic is Topic.PATTERN:
                self._quotas.add(user, name)
            self._session.subscriber = self

    def remove(self, topic: Topic, name: bytes) -> None:
        """Unsubscribe from a channel or pattern, if subscribed."""
        if name in self.names[topic]:
            user = self.names[topic].pop(name)
            if topic is Topic.PATTERN:
                self._quotas.remove(user, name)
            self.bytes -= self._size_of(topic, name)
            self.name_bytes -= len(name)
            self._registry.remove(topic, name, self)
            if not self.bytes:
                self._session.subscriber = None

    def _size_of(self, topic: Topic, name: bytes) -> int:
        size = SUBSCRIPTION_BYTES[topic] + len(name)
        if topic is Topic.PATTERN:
            size += len(name) + self._registry.compiled_bytes(name)  # the index copies the prefix
        return size

    def close(self) -> None:
        """Remove all subscriptions."""
        for topic, names in self.names.items():
            for name in [*names]:
                self.remove(topic, name)

    def on_message(self, delivery: Delivery) -> None:
        resp3 = self._session.resp3
        user = self._session.user
        if not user.unrestricted and not may_receive(user, delivery.message):
            return
        if resp3 not in delivery.encoded:
            message = delivery.message
            pattern = delivery.pattern
            head = [b"smessage" if message.sharded else b"message"]
            parts = [*(head if pattern is None else (b"pmessage", pattern)), message.channel]
            delivery.encoded[resp3] = push_message(map(bulk, (*parts, message.data)), resp3)
        self._connection.send_message(delivery.encoded[resp3])

    def disconnect(self) -> None:
        mark("subscriber disconnected")
        self.close()
        self._connection.abort()


def subscriptions_allowed(session: Session) -> bool:
    """Return whether the client's user still has permission for all of its subscriptions."""
    names = session.subscriber.names if session.subscriber else {}
    return session.user.unrestricted or not any(
        session.user.denial(_required_permissions(topic, name))
        for topic in names
        for name in names[topic]
    )


def _required_permissions(topic: Topic, name: bytes) -> RequiredPermissions:
    return (
        RequiredPermissions("", patterns=(name,))
        if topic is Topic.PATTERN
        else RequiredPermissions("", channels=(name,))
    )


def _checked_name(backend: Backend, topic: Topic, name: bytes) -> bytes:
    if topic is Topic.PATTERN and len(name) > MAX_PATTERN_BYTES:
        raise RedisError(
            f"ERR pattern of {len(name)} bytes exceeds the limit of {MAX_PATTERN_BYTES}"
        )
    if len(name) > backend.max_key_bytes:
        limit = backend.max_key_bytes
        raise LimitError(f"ERR channel of {len(name)} bytes exceeds max_key_bytes ({limit})")
    return name


# -- subscribing
# These commands run exclusively, so that messages and confirmations arrive in the correct order.


@multi_step
async def _subscribe(topic: Topic, session: Session, args: list[bytes]) -> bytes:
    backend = session.backend
    names = [_checked_name(backend, topic, name) for name in args[1:]]
    if any(matches_keyspace_events(topic, name) for name in names):
        feeds = backend.redis.feeds
        with feeds.reserve(Interest.EVENTS) as until_ready:
            (result,) = await session.wait(until_ready)
        if any(notifications_enabled(feeds.flags(group)) for group in range(backend.groups)):
            checked(result, UNAVAILABLE=FEEDS_UNAVAILABLE)
    if session.connection is None or session.connection.transport is None:
        return b""
    if not session.user.unrestricted:  # permissions may have changed while waiting
        permissions.check(session, TABLE[args[0].upper()], args)
    subscriber = session.subscriber or Subscriber(session)
    new = {*names} - subscriber.names[topic].keys()
    if subscriber.name_bytes + sum(map(len, new)) > MAX_SUBSCRIBED_BYTES:
        raise LimitError(
            f"ERR the client's channel names would exceed the limit of {MAX_SUBSCRIBED_BYTES} bytes"
        )
    if len(subscriber) + len(new) > MAX_SUBSCRIPTIONS:
        raise RedisError(f"ERR too many subscriptions; the limit is {MAX_SUBSCRIPTIONS} per client")
    if topic is Topic.PATTERN:
        backend.shared(PatternQuotas).check(session.user.name, names)
    replies = []
    for name in names:
        subscriber.add(topic, name)
        replies.append(_confirmation(session, b"subscribe", topic, bulk(name), subscriber))
        if name == SWITCH_MASTER or (topic is Topic.PATTERN and Glob(name).matches(SWITCH_MASTER)):
            backend.shared(FailoverAnnouncer).start()
    session.connection.account.report()
    return Confirmations(b"".join(replies))


@multi_step
async def _unsubscribe(topic: Topic, session: Session, args: list[bytes]) -> bytes:
    subscriber = session.subscriber or Subscriber(session)
    replies = []
    for name in args[1:] or [*subscriber.names[topic]]:
        subscriber.remove(topic, name)
        replies.append(_confirmation(session, b"unsubscribe", topic, bulk(name), subscriber))
    null = NULL[session.resp3]
    return Confirmations(
        b"".join(replies) or _confirmation(session, b"unsubscribe", topic, null, subscriber)
    )


def _confirmation(
    session: Session, verb: bytes, topic: Topic, name: bytes, subscriber: Subscriber
) -> bytes:
    parts = bulk(_PREFIXES[topic] + verb), name, integer(subscriber.count(topic))
    return push_message(parts, session.resp3)


for _topic, _prefix in _PREFIXES.items():
    _max_args = MAX_PATTERNS_PER_COMMAND if _topic is Topic.PATTERN else MAX_NAMES
    _subject = _topic.name.lower().replace("_", " ") + "s"
    _channels = None if _topic is Topic.PATTERN else slice(1, None)
    _command(
        f"{_prefix.decode()}subscribe",
        -2,
        f"pubsub {SERVER} no_multi",
        max_args=_max_args,
        values=1,
        channels=_channels,
        while_subscribed=True,
        summary=f"Subscribes to {_subject}.",
    )(partial(_subscribe, _topic))
    _command(
        f"{_prefix.decode()}unsubscribe",
        -1,
        f"pubsub {SERVER} no_multi",
        max_args=MAX_NAMES,
        values=1,
        while_subscribed=True,
        summary=f"Unsubscribes from {_subject}.",
    )(partial(_unsubscribe, _topic))


# -- publishing
# These commands involve all members, so they wait for the membership list.


@_command(
    "publish",
    3,
    "pubsub loading stale fast",
    values=1,
    cluster_version=MEMBERS_KNOWN,
    channels=slice(1, 2),
    publishes=True,
    over_http=True,
    summary="Publishes a message to a channel.",
)
@_command(
    "spublish",
    3,
    "pubsub loading stale fast",
    values=1,
    cluster_version=MEMBERS_KNOWN,
    channels=slice(1, 2),
    publishes=True,
    over_http=True,
    summary="Publishes a message to a shard channel.",
)
def publish(session: Session, args: list[bytes]) -> Plan:
    if args[1] in RESERVED_CHANNELS:
        raise RedisError(
            f"ERR channel '{args[1].decode()}' is reserved for messages from the server."
            " Publish on another channel."
        )
    return Publication(args[1], check_value(session, args[2]), args[0].upper() == b"SPUBLISH")


async def publish_messages(
    session: Session, messages: Sequence[Publication], *, committed: bool = False
) -> list[bytes]:
    """Publish ``messages`` in order, in batches, and return the reply for each.

    A revocation does not cancel ``committed`` messages, which belong to an applied write.
    """
    channels = session.backend.redis.channels
    connection = session.connection

    def abandoned() -> bool:
        return is_revoked() or (connection is not None and connection.transport is None)

    def is_revoked() -> bool:
        return session.revoked and not committed

    def send(batch: list[Publication], deadline: float, finish: FinishCallback) -> None:
        if is_revoked():
            finish((REVOKED,))
            return
        if connection is not None:
            finish = session.backend.service.revocations.track(connection, finish, len(batch))
        channels.publish(batch, deadline, finish, abandoned=abandoned)

    results: list[Result] = []
    while len(results) < len(messages):
        batch = list[Publication]()
        size = 0
        for index in range(len(results), len(messages)):
            size += MESSAGE_BYTES + len(messages[index].channel) + len(messages[index].data)
            if batch and size > BATCH_BYTES:
                break
            batch.append(messages[index])
        results += await session.wait(partial(send, batch))
        if results[-1].status is not Status.OK:  # later messages must not overtake failed ones
            results += [Result(Status.UNAVAILABLE)] * (len(messages) - len(results))
    failures = _FAILURES | {Status.UNAVAILABLE: error(REVOKED_ERROR)} if is_revoked() else _FAILURES
    return [failures.get(each.status) or integer(each.number) for each in results]


# -- introspection


@_command(
    "pubsub",
    -2,
    "loading stale",
    max_args=MAX_NAMES,
    values=2,
    cluster_version=MEMBERS_KNOWN,
    subcommands={
        "channels": -2,
        "numpat": 2,
        "numsub": -2,
        "shardchannels": -2,
        "shardnumsub": -2,
    },
    subcommand_acl={"help": "-pubsub"},
    summary="Describes channels and their subscribers.",
)
@multi_step
async def pubsub(session: Session, args: list[bytes]) -> bytes:
    """Handle the ``PUBSUB`` subcommands, which cover the clients of all nodes."""
    backend = session.backend
    subcommand = args[1].upper()
    topic = Topic.SHARD_CHANNEL if subcommand.startswith(b"SHARD") else Topic.CHANNEL
    if subcommand.endswith(b"NUMSUB"):
        names = [_checked_name(backend, topic, name) for name in args[2:]]
        if not names:
            return EMPTY
        if sum(map(len, names)) > MAX_LISTED_BYTES:  # every node receives them
            raise LimitError(
                f"ERR the channel names exceed the limit of {MAX_LISTED_BYTES} bytes; request fewer"
            )
        counts = await _query_nodes(session, partial(backend.redis.channels.count, topic, names))
        return array(
            part
            for name, each in zip(names, counts, strict=True)
            for part in (
                bulk(name),
                integer(0 if names_hidden_key(session.user, name) else each.number),
            )
        )
    if len(args) > 3:
        raise RedisError(
            "ERR unknown subcommand or wrong number of arguments for"
            f" '{args[1].decode()}'. Try PUBSUB HELP."
        )
    pattern = _checked_name(backend, Topic.PATTERN, args[2]) if len(args) == 3 else b"*"
    topic = Topic.PATTERN if subcommand == b"NUMPAT" else topic
    (found,) = await _query_nodes(
        session, partial(backend.redis.channels.find, topic, pattern, session.user)
    )
    names = decode_keys(found.value)
    if topic is Topic.PATTERN:
        return integer(len(names))
    return array(map(bulk, names))


async def _query_nodes(session: Session, query: Callable[..., Any]) -> Sequence[Result]:
    results = await session.wait(query)
    too_many = (
        f"ERR the matching channel names on one node exceed {MAX_LISTED_BYTES} bytes; use a more"
        " specific pattern"
    )
    checked(results[0], UNAVAILABLE=_NO_MAJORITY, RESPONSE_TOO_LARGE=too_many)
    return results
