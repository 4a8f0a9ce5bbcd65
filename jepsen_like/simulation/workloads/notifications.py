"""Subscribers to the keyspace notifications of all keys, checked against the timeline.

For each key, a subscriber must receive a contiguous part of the timeline's events. That part
must include every event that was committed after the subscription began, until the subscriber is
disconnected.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from jepsen_like.clients.resp_client import PushConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.invariants.timeline import Notification
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.pubsub import DELIVERY_TIMEOUT_S, POLL_INTERVAL_S, PushClient
from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.ring import NO_ARC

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
    event = notification.event
    flags = notification.flags.replace("A", "g$lshzxet")
    letter = _SINGLE.get(event) or next(x for x, y in _CLASSES.items() if event.startswith(y))
    return form in flags and letter in flags


@dataclass(slots=True)
class _Subscription:
    """The progress of one subscriber connection."""

    node: str
    form: str
    committed: Counter[int] = field(default_factory=Counter)
    """The commit index of each group when the subscription was confirmed. Empty until then."""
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

    def __init__(self, cluster: Cluster, target: SimTarget, checker: StateChecker) -> None:
        super().__init__(target)
        self._cluster = cluster
        self._checker = checker
        self._timeline = checker.timeline
        self._subscriptions: dict[PushConnection, _Subscription] = {}
        self._flags = self._random.choice(FLAGS)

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
        form = self._random.choice([each for each in "KE" if each in self._flags])
        subscription = self._subscriptions[connection] = _Subscription(connection.node, form)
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

    # -- events

    def _events(
        self, subscription: _Subscription, key: bytes
    ) -> tuple[list[Notification], list[int]]:
        """Return the expected events of ``key``, and the possible indexes of the next one."""
        events = self._timeline.notifications.get(key, [])
        expected = subscription.expected.setdefault(key, [])
        new = events[subscription.examined[key] :]
        subscription.examined[key] = len(events)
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
            details = f"{subscription.node} did not send {problem}"
            self._host.violation("keyspace notification not delivered", details)
