"""Subscribers to the keyspace notifications of all keys, checked against the timeline.

For each key, a subscriber must receive a contiguous part of the timeline's events. That part
must include every event that was committed after the subscription began, until the subscriber is
disconnected. A node may disconnect subscribers only for a documented reason.
"""

from __future__ import annotations

import asyncio
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from jepsen_like.clients.resp_client import PushConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.invariants.timeline import Notification
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.waivers import waive
from jepsen_like.workloads.pubsub import DELIVERY_TIMEOUT_S, POLL_INTERVAL_S, PushClient
from raftcache.cache import Machine
from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.ring import NO_ARC, Arc
from raftcache.cluster.messages import PublishRequest

FLAGS: Final = ("KA", "KA", "EA", "KEAn", "KEAn", "Kg$xe", "Elshztn")
_CLASSES: Final = {
    "g": ("del", "expire", "persist", "rename_", "move_", "copy_to", "restore"),
    "$": ("setrange", "setbit", "incrby", "append", "pfadd"),
    "l": ("l", "rpush", "rpop", "sortstore"),
    "s": ("sadd", "srem", "spop", "sinterstore", "sunionstore", "sdiffstore"),
    "h": ("h",),
    "z": ("z", "geo"),
    "t": ("x",),
}
"""The prefixes of the event names in each class, according to the Redis documentation."""
_SINGLE: Final = {"set": "$", "expired": "x", "evicted": "e", "new": "n"}


def _is_published(notification: Notification, form: str) -> bool:
    """Return whether the keyspace (``K``) or keyevent (``E``) ``form`` is published."""
    event, flags = notification.event, notification.flags.replace("A", "g$lshzxet")
    letter = _SINGLE.get(event) or next(x for x, y in _CLASSES.items() if event.startswith(y))
    return form in flags and letter in flags


@dataclass(slots=True)
class _Subscription:
    """The progress of one subscriber connection."""

    server: SimNode
    form: str
    machines: dict[int, weakref.ref[Machine]]
    """The state machines of the node's replicas before the subscription, by group."""
    committed: Counter[int] = field(default_factory=Counter)
    """The commit index of each group when the subscription was confirmed. Empty until then."""
    forwarded: set[int] = field(default_factory=set)
    """The groups whose events no local replica supplied when the subscription was confirmed."""
    arcs: list[Arc] = field(default_factory=list)
    """The arcs of all groups at that time, according to the local replica if there was one."""
    disconnected: bool = False
    expected: dict[bytes, list[Notification]] = field(default_factory=dict)
    examined: Counter[bytes] = field(default_factory=Counter)
    """Number of each key's timeline events that have been considered for ``expected``."""
    cursors: dict[bytes, list[int]] = field(default_factory=dict)
    """For each key, the possible indexes in ``expected`` of the next event, in ascending order.

    There may be several, because a lagging replica also reports events from before the
    subscription.
    """


class NotificationWorkload(PushClient):
    """A client that enables keyspace notifications, and subscribers to those of all keys."""

    prefix = "notified"

    def __init__(
        self, cluster: Cluster, target: SimTarget, checker: StateChecker, marks: Marks
    ) -> None:
        super().__init__(target)
        self._cluster, self._checker, self._timeline = cluster, checker, checker.timeline
        self._subscriptions: dict[PushConnection, _Subscription] = {}
        self._flags = self._random.choice(FLAGS)
        self._published = 0
        """Number of batches of Pub/Sub messages that all nodes have sent."""
        self._received: Counter[str] = Counter()
        """Number of Pub/Sub batches that each node has received since it last started."""
        self._excused_at: dict[str, float] = {}
        """When each node last detected missed events, which allows it to disconnect subscribers."""
        self._feeding: int | None = None
        """The group whose record or gap the running node is handling."""
        checker.node_listeners.append(self._on_node)
        marks.on_mark.append(self._on_mark)

    def start(self) -> None:
        self._host.spawn(self._enable())
        for _ in range(2):
            self._keep_connected(self._subscribe, self._on_message)

    async def _enable(self) -> None:
        while not self._stopped:
            with suppress(Rejected, OutcomeUnknown):
                await self._execute("CONFIG", "SET", "notify-keyspace-events", self._flags)
                machines = (shadow.machine for shadow in self._checker.shadows)
                flags = [x.settings.events for x in machines if x.cache.arc != NO_ARC]
                if any({*each} != {*self._flags} for each in flags):
                    details = f"the groups have the flags {flags}, expected {self._flags}"
                    self._host.violation("keyspace notifications not enabled", details)
                return
            await self._pause()

    async def _subscribe(self, connection: PushConnection) -> None:
        if (server := self._cluster.nodes.get(connection.node)) is None:
            return
        form = self._random.choice([each for each in "KE" if each in self._flags])
        machines = {group: weakref.ref(x.machine) for group, x in server.replicas.items()}
        subscription = self._subscriptions[connection] = _Subscription(server, form, machines)
        connection.on_reply = lambda _: self._on_confirmed(subscription)
        try:
            pattern = b"__keyspace@*" if form == "K" else b"__keyevent@*"
            await connection.execute((b"PSUBSCRIBE", pattern))
            while not self._stopped:
                await asyncio.sleep(3 * POLL_INTERVAL_S)
                await connection.execute((b"PING",))
            ends = Counter({n: each.index + 1 for n, each in enumerate(self._checker.shadows)})
            deadline = self._host.time_s + DELIVERY_TIMEOUT_S
            while self._missing(subscription, ends) and self._host.time_s < deadline:
                await self._host.think(POLL_INTERVAL_S)
                await connection.execute((b"PING",))
            self._report_missing(subscription, ends)
        except OutcomeUnknown:
            self._report_missing(subscription, self._reached(subscription))
        finally:
            del self._subscriptions[connection]

    def _on_confirmed(self, subscription: _Subscription) -> None:
        if subscription.committed:
            return
        for group, shadow in enumerate(self._checker.shadows):
            known = (replica.raft.commit_index for _, replica in self._cluster.replicas(group))
            subscription.committed[group] = max((shadow.index, *known))
        recordings = subscription.server.watches.recorder._recordings
        local = {group: x.replica.machine.cache.arc for group, x in recordings.items() if x.replica}
        subscription.forwarded = {*range(self._cluster.slots.groups)} - local.keys()
        arcs = dict(enumerate(subscription.server.topology.slots.arcs)) | local
        subscription.arcs = sorted(arcs.values())

    # -- events

    def _events(
        self, subscription: _Subscription, key: bytes
    ) -> tuple[list[Notification], list[int]]:
        """Return the expected events of ``key``, and the possible indexes of the next one."""
        events = self._timeline.notifications.get(key, [])
        expected = subscription.expected.setdefault(key, [])
        new, subscription.examined[key] = events[subscription.examined[key] :], len(events)
        expected += (each for each in new if _is_published(each, subscription.form))
        if key in subscription.cursors:
            return expected, subscription.cursors[key]
        earlier = sum(each.index <= subscription.committed[each.group] for each in expected)
        return expected, [*range(earlier + 1)]

    def _on_message(self, connection: PushConnection, push: list[Any]) -> None:
        if (subscription := self._subscriptions.get(connection)) is None:
            return
        head, _, tail = push[-2].partition(b"__:")
        name, event = (tail, push[-1]) if subscription.form == "K" else (push[-1], tail)
        key = PREFIXES[int(head.partition(b"@")[2])] + name
        expected, cursors = self._events(subscription, key)
        matching = [
            x + 1 for x in cursors if x < len(expected) and expected[x].event == event.decode()
        ]
        self._host.counts["keyspace notifications checked"] += 1
        if matching:
            subscription.cursors[key] = matching
        else:
            self._host.violation(
                "wrong keyspace notification",
                f"{connection.node} sent {event!r} for {key!r}, expected"
                f" {expected[cursors[-1] :][:1] or 'none'}",
            )

    def _reached(self, subscription: _Subscription) -> Counter[int]:
        """Return each group's log index of the latest event that has certainly been received."""
        indexes = Counter[int]()
        for key, cursors in subscription.cursors.items():
            last = subscription.expected[key][cursors[0] - 1]
            indexes[last.group] = max(indexes[last.group], last.index)
        return indexes

    def _missing(self, subscription: _Subscription, ends: Counter[int]) -> str:
        """Describe any undelivered event that precedes its group's log index in ``ends``."""
        for key in self._timeline.notifications if subscription.committed else ():
            expected, cursors = self._events(subscription, key)
            for each in expected[cursors[-1] :]:
                if subscription.committed[each.group] < each.index < ends[each.group]:
                    return f"{each} for {key!r}"
        return ""

    def _report_missing(self, subscription: _Subscription, ends: Counter[int]) -> None:
        if problem := self._missing(subscription, ends):
            details = f"{subscription.server.name} did not send {problem}"
            self._host.violation("keyspace notification not delivered", details)

    # -- disconnections

    def _on_node(self, server: SimNode) -> None:
        self._received[server.name] = 0
        receive = partial(self._on_published, server.name, server.redis.channels.on_publish_request)
        server.redis.channels.on_publish_request = receive  # type: ignore[method-assign]
        feeds = server.redis.feeds
        for name in ("on_record", "on_missed"):
            setattr(feeds, name, partial(self._on_feed, getattr(feeds, name)))

    def _on_feed(self, handle: Callable[[int, Any], None], group: int, change: Any) -> None:
        outer, self._feeding = self._feeding, group
        try:
            handle(group, change)
        finally:
            self._feeding = outer

    def _on_published(
        self,
        receiver: str,
        receive: Callable[[str, PublishRequest], None],
        sender: str,
        request: PublishRequest,
    ) -> None:
        self._published += sender == receiver
        self._received[receiver] += 1
        receive(sender, request)

    def _on_mark(self, name: str) -> None:
        if (process := self._cluster.scheduler.current) is None:
            return
        node, now = process.name, self._host.time_s
        missed = name == "node missed Pub/Sub messages" and self._received[node] < self._published
        if missed or name == "key changes of a log entry not reported to listeners":
            self._excused_at[node] = now
        elif name == "subscriber disconnected":
            for each in self._subscriptions.values():
                if each.server.process is process and each.committed and not each.disconnected:
                    each.disconnected = True
                    self._check_disconnection(each)

    def _check_disconnection(self, subscription: _Subscription) -> None:
        """Report a violation unless the node has a documented reason to disconnect subscribers.

        The reasons for a gap in the events of a forwarded group are not modeled. A group is also
        forwarded while the node copies changes that its own replica did not record.
        """
        server = subscription.server
        members = server.topology.listed
        reachable = members.keys() & {server.name, *server.peers.connected_nodes}
        machines = {group: replica.machine for group, replica in server.replicas.items()}
        copied = {group for group, x in server.watches.recorder._recordings.items() if x.source}
        forwarded = self._feeding in subscription.forwarded | copied
        if waive(self._host.counts, "subscriber's node has no replica", forwarded):
            return
        self._host.counts["subscriber disconnections checked"] += 1
        intact = (
            self._excused_at.get(server.name) != self._host.time_s
            and 2 * len(reachable) > len(members)
            and server.peers.id_stored
            and self._feeding in (None, *machines)  # it may have gained and lost a replica
            and subscription.arcs == sorted(server.topology.slots.arcs)
            and machines == {group: ref() for group, ref in subscription.machines.items()}
        )
        if not waive(self._host.counts, "subscriber may have missed events", not intact):
            self._host.violation(
                "subscriber disconnected needlessly",
                f"{server.name} reaches a majority, has the same replicas and missed no events",
            )
