"""Invariants of the components that deliver elements, messages and key changes to clients.

A client notices a violation only if a second rare event follows, such as a leader failure. These
checks therefore run at the step that must preserve each invariant.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

from jepsen_like.simulation.cluster import SimNode
from raftcache.cluster.messages import HistoryPage, decode_payload
from raftcache.raft.messages import Payload


class DeliveryChecker:
    """Checks the wait queues, Pub/Sub channels and change feeds of every node."""

    def __init__(self, violation: Callable[[str, str], None]) -> None:
        self._violation = violation

    def on_node(self, node: SimNode) -> None:
        hooks: tuple[tuple[object, str, Callable[..., None]], ...] = (
            (node.redis.waits, "on_timer", self._check_wait_queues),
            (node.redis.channels, "on_timer", self._check_subscribers),
            (node.watches.recorder, "_send_page", self._check_forwarding),
        )
        for owner, method, check in hooks:
            setattr(owner, method, partial(check, node, getattr(owner, method)))

    def _check_wait_queues(self, node: SimNode, on_timer: Callable[[], None]) -> None:
        """Check that a leader has work pending for every blocked client that could proceed."""
        for queues in node.redis.waits._queues.values():
            replica = queues._replica
            applying = replica.raft.applied_index < replica.raft.commit_index
            if queues.outdated or queues._requested or queues._evaluated or applying:
                continue
            for key, conditions in queues._queues.items():
                if key in queues._changed or key in replica.machine.participant.locks:
                    continue
                value = getattr(replica.machine.cache.table.get(key), "value", None)
                for condition, ((_, first), *_) in conditions.items():
                    if first not in queues._woken and _can_proceed(value, condition):
                        details = f"{node.name} does not serve {first}, which awaits {condition}"
                        self._violation("blocked client not woken", details)
        on_timer()

    def _check_subscribers(self, node: SimNode, on_timer: Callable[[], None]) -> None:
        """Check that a node disconnects its subscribers while it cannot reach a majority."""
        before, members = _subscribers(node), node.topology.listed.keys()
        if before and 2 * len(members & {node.name, *node.peers.connected_nodes}) > len(members):
            before.clear()
        on_timer()
        if before and before & _subscribers(node):
            self._violation("subscriber connected to a minority", node.name)

    def _check_forwarding(
        self,
        node: SimNode,
        send_page: Callable[..., None],
        recording: Any,
        reader: str,
        **options: Any,
    ) -> None:
        """Check that a page for another node omits no change after the start that it reports."""
        send, history = node.peers.send, recording.history

        def check(receiver: str, message: Payload) -> bool:
            page = decode_payload(message.data)
            assert isinstance(page, HistoryPage)
            covered = range(page.start.index + 1, page.records[-1].index + 1 if page.records else 0)
            expected = [x for x in history._records if x.index in covered and x.has_changes]
            if page.start not in history or [x for x in page.records if x.has_changes] != expected:
                details = f"{node.name} sent {page} to {receiver}"
                self._violation("change feed has an unreported gap", details)
            return send(receiver, message)

        with patch.object(node.peers, "send", check):
            send_page(recording, reader, **options)


def _can_proceed(value: Any, condition: Any) -> bool:
    """Return whether a blocked client gets an element of ``value``, or the error ``NOGROUP``."""
    if getattr(value, "number", None) != condition.kind:
        return condition.group is not None
    if value.name != "stream":
        return True
    positions = {None: int.from_bytes(condition.after, "big")}
    after = (positions | {x.name: x.last_id for x in value.all_groups()}).get(condition.group)
    return after is None or any(entry_id > after for entry_id, _ in value.all_entries())


def _subscribers(node: SimNode) -> set[object]:
    topics = node.redis.channels.subscriptions.topics.values()
    return {each for names in topics for subscribers in names.values() for each in subscribers}
