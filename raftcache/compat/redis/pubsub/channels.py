"""Pub/Sub between the clients of all nodes.

Messages do not go through the Raft log. A node sends its clients' messages to every connected node,
and each node replies with its number of receivers. Connections preserve order, and nothing is
retransmitted. Subscribers that may have missed a message are disconnected. A node detects missed
messages in three ways:

- Each node gives its messages sequence numbers, so a gap becomes visible after a reconnect.
- Nodes gossip the latest known sequence number of every publishing node. This reveals a gap even if
  the publishing node has since failed or been partitioned from the receiver.
- A publish succeeds once a majority of the members has the message. A node that is connected to a
  majority therefore learns of the message from at least one peer. A node that is not connected to a
  majority disconnects its subscribers.

Flow control: a node sends to each node, itself included, at most ``WINDOW_BYTES`` plus one batch of
messages that the receiver has not yet delivered. Further publishers wait. Only a node that has
stopped responding is skipped, and that node later detects the gap.
"""

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftcache.cache.ops import Result, Status, encode_keys
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import (
    LastPublished,
    Publication,
    PublishRequest,
    SubscriptionsReply,
    SubscriptionsRequest,
    Topic,
    broadcast,
    payload,
)
from raftcache.cluster.topology import Topology
from raftcache.compat.redis.pubsub.subscriptions import Subscriptions, size_of
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Runtime
from raftcache.server.acl import User, rules
from raftcache.server.acl.user import DEFAULT_USER

SLOW_NODE_TIMEOUT_S: Final = 0.25
"""Time after which a publish with a majority stops waiting, and the other nodes count as slow.

A slow node still receives messages, but its subscribers are not counted until it has caught up.
"""
MAX_LISTED_BYTES: Final = 512 * 1024
"""Maximum bytes of channel names in one node's reply."""
WINDOW_BYTES: Final = 2 * 1024 * 1024
YIELD_S_PER_BYTE: Final = 1e-6
"""Queueing penalty that lets small messages overtake large ones, but only for a bounded time."""
MAX_REMOVED_SENDERS: Final = 64
"""Number of removed nodes whose last sequence number is kept.

A node that discarded a number which its peers still gossip would wrongly detect a gap.
"""


@dataclass(slots=True)
class _Sender:
    """The sequence numbers of one incarnation of a publishing node.

    Attributes:
        known: The highest number that it is known to have sent.
        received: The highest number that this node has received or counted as lost.
    """

    incarnation: int
    known: int = 0
    received: int = 0


@dataclass(slots=True)
class _Round:
    """A request to all nodes. ``finish`` receives the replies, or None without a majority."""

    started: float
    deadline: float
    finish: Callable[[list[SubscriptionsReply] | None], None]
    awaited: list[str]
    replies: dict[str, SubscriptionsReply] = field(default_factory=dict)


@dataclass(slots=True)
class _Window:
    """The flow-control window for one node."""

    sizes: dict[int, int] = field(default_factory=dict)
    """Size of each unacknowledged batch, by the ID of its ``PublishRequest``."""
    bytes: int = 0


@dataclass(slots=True)
class _SlowNode:
    """A node whose replies are not awaited.

    It has caught up once it replies to the ``latest`` request. Under continuous traffic, a newer
    one is always in flight, so a timely reply to the request ``probe`` (0 for none) also suffices.
    """

    latest: int
    probe: int = 0
    probe_sent_at: float = 0.0

    def record_request(self, number: int, now: float) -> None:
        self.latest = number
        if not self.probe:
            self.probe = number
            self.probe_sent_at = now

    def record_reply(self, number: int, cutoff: float) -> bool:
        """Record the reply to the request ``number``, and return whether the node has caught up."""
        if number == self.probe:
            self.probe = 0
            if self.probe_sent_at > cutoff:
                return True
        return number == self.latest


class _Publisher(NamedTuple):
    """A batch of messages that is waiting for flow control. The lowest ``order`` is sent first."""

    order: tuple[float, int]
    messages: Sequence[Publication]
    size: int
    timeout_s: float
    finish: FinishCallback
    abandoned: Callable[[], bool]


class Channels:
    """The cluster-wide Pub/Sub endpoint of a node."""

    def __init__(self, runtime: Runtime, peers: Peers, topology: Topology) -> None:
        self._now = runtime.now
        self._peers = peers
        self._topology = topology
        self._node = topology.node
        self._timeout_s = SLOW_NODE_TIMEOUT_S + peers.slack_s
        self.subscriptions = Subscriptions(runtime.tick)
        self.receivers = self.subscriptions.receivers
        self._number = 0
        """Sequence number of this process's latest ``PublishRequest``."""
        self._senders: dict[str, _Sender] = {}
        """The sequence numbers of each publishing node, including this one."""
        self._updated_senders: dict[str, None] = {}
        """Nodes from which messages have arrived since the last gossip."""
        self._round = 0
        self._rounds: dict[int, _Round] = {}
        self._slow_nodes: dict[str, _SlowNode] = {}
        self._windows: dict[str, _Window] = {}
        self._publishers: list[_Publisher] = []
        """Heap of the batches that flow control has delayed."""
        self._arrivals = 0
        self._sending = False

    # -- clients

    def publish(
        self,
        messages: Sequence[Publication],
        deadline: float,
        finish: FinishCallback,
        abandoned: Callable[[], bool] = lambda: False,
    ) -> None:
        """Publish ``messages``, which must fit in one peer frame, on all nodes.

        ``finish`` receives each message's receiver count in ``Result.number``, ``UNAVAILABLE`` if
        it was not sent, or ``UNKNOWN`` if it may have been delivered.

        Flow control extends ``deadline``, because the messages may come from a committed script.
        Waiting messages are dropped once ``abandoned`` returns True.
        """
        now = self._now()
        size = size_of(messages)
        self._arrivals += 1
        order = now + size * YIELD_S_PER_BYTE, self._arrivals
        publisher = _Publisher(order, messages, size, deadline - now, finish, abandoned)
        if deadline <= now:
            _reject(publisher)
            return
        heapq.heappush(self._publishers, publisher)
        self._send_waiting()

    def _send_waiting(self) -> None:
        if self._sending:
            return  # local delivery can acknowledge a batch before _send returns
        self._sending = True
        try:
            while self._publishers:
                full = [x for x, window in self._windows.items() if window.bytes >= WINDOW_BYTES]
                if not self._reaches_majority():
                    _reject(heapq.heappop(self._publishers))
                elif any(node == self._node or self._peers.live_incarnation(node) for node in full):
                    mark("publisher blocked by full send window")
                    return
                else:
                    nodes = [node for node in self._peers.connected_nodes if node not in full]
                    if nodes and buggify("message not sent to a node"):  # as if it were silent
                        del nodes[self._number % len(nodes)]
                    self._send(heapq.heappop(self._publishers), nodes)
        finally:
            self._sending = False

    def _send(self, publisher: _Publisher, nodes: list[str]) -> None:
        messages = publisher.messages
        finish = publisher.finish

        def on_replies(replies: list[SubscriptionsReply] | None) -> None:
            if not replies:
                mark("message not acknowledged by a majority")
            finish(_sum_counts(replies) if replies else [Result(Status.UNKNOWN)] * len(messages))

        self._number += 1
        incarnation = self._peers.membership.incarnation
        message = PublishRequest(self._next_round(), incarnation, self._number, [*messages])
        for node in (self._node, *nodes):
            window = self._windows.setdefault(node, _Window())
            window.sizes[message.round] = publisher.size
            window.bytes += publisher.size
        self._start_round(message, nodes, self._now() + publisher.timeout_s, on_replies)
        self.on_publish_request(self._node, message)

    def _drop_publishers(self, condition: Callable[[_Publisher], bool]) -> None:
        publishers = sorted(self._publishers)
        self._publishers = []
        dropped: list[_Publisher] = []
        for publisher in publishers:
            (dropped if condition(publisher) else self._publishers).append(publisher)
        for publisher in dropped:
            _reject(publisher)

    def count(
        self, topic: Topic, names: list[bytes], deadline: float, finish: FinishCallback
    ) -> None:
        """Report each channel's subscribers on all nodes, as one ``Result.number`` each."""

        def on_replies(replies: list[SubscriptionsReply] | None) -> None:
            finish(_sum_counts(replies) if replies else [Result(Status.UNAVAILABLE)])

        self._query(SubscriptionsRequest(self._next_round(), topic, names), deadline, on_replies)

    def find(
        self, topic: Topic, pattern: bytes, user: User, deadline: float, finish: FinishCallback
    ) -> None:
        """Report the matching channels of all nodes, as one result in ``encode_keys`` format."""
        packed = b"" if user.unrestricted else rules.pack(User(user.name, selectors=user.selectors))

        def on_replies(replies: list[SubscriptionsReply] | None) -> None:
            if replies is None:
                finish([Result(Status.UNAVAILABLE)])
            elif any(each.too_many for each in replies):
                finish([Result(Status.RESPONSE_TOO_LARGE)])
            else:
                names = {name: None for each in replies for name in each.names}
                finish([Result(Status.OK, value=encode_keys([*names]))])

        self._query(
            SubscriptionsRequest(self._next_round(), topic, [], pattern, packed),
            deadline,
            on_replies,
        )

    # -- rounds

    def _next_round(self) -> int:
        self._round += 1
        return self._round

    def _query(
        self,
        request: SubscriptionsRequest,
        deadline: float,
        finish: Callable[[list[SubscriptionsReply] | None], None],
    ) -> None:
        """Send ``request`` to all nodes.

        Requests would accumulate for a slow, congested node, so it is skipped unless a majority
        needs it.
        """
        connected = [*self._peers.connected_nodes]
        nodes = [x for x in connected if not (x in self._slow_nodes and self._peers.congested(x))]
        if not self._is_majority([self._node, *nodes]):
            nodes = connected
        self._start_round(request, nodes, deadline, finish)
        self.on_query(self._node, request)

    def _start_round(
        self,
        message: PublishRequest | SubscriptionsRequest,
        nodes: list[str],
        deadline: float,
        finish: Callable[[list[SubscriptionsReply] | None], None],
    ) -> None:
        """Send ``message``. ``finish`` receives None if no majority replies by ``deadline``."""
        self._rounds[message.round] = _Round(self._now(), deadline, finish, [self._node, *nodes])
        encoded = payload(message)
        for node in nodes:
            self._peers.send(node, encoded)
            if node in self._slow_nodes:
                self._slow_nodes[node].record_request(message.round, self._now())

    @handles(SubscriptionsReply)
    def on_reply(self, node: str, reply: SubscriptionsReply) -> None:
        """Record a reply, which also frees the request's bytes in the flow-control window."""
        slow = self._slow_nodes.get(node)
        if slow is not None and slow.record_reply(reply.round, self._now() - self._timeout_s):
            mark("slow Pub/Sub node caught up")
            del self._slow_nodes[node]
        pending = self._rounds.get(reply.round)
        if pending is not None and node in pending.awaited:
            pending.awaited.remove(node)
            pending.replies[node] = reply
            self._finish_if_complete(reply.round)
        if (window := self._windows.get(node)) is not None:
            window.bytes -= window.sizes.pop(reply.round, 0)
            if not window.sizes:
                del self._windows[node]
            self._send_waiting()

    def _finish_if_complete(self, number: int) -> None:
        pending = self._rounds[number]
        if not self._is_majority([*pending.replies]):
            if not pending.awaited or pending.deadline <= self._now():
                self._rounds.pop(number).finish(None)
        elif all(node in self._slow_nodes for node in pending.awaited):
            self._rounds.pop(number).finish([*pending.replies.values()])

    def _is_majority(self, nodes: Sequence[str]) -> bool:
        """Let group 0 break a tie, because one of three zones can have half of the members."""
        topology = self._topology
        if margin := 2 * sum(node in topology.listed for node in nodes) - len(topology.listed):
            return margin > 0
        voters = topology.placement[0]
        return topology.leaders[0] in nodes and 2 * sum(x in nodes for x in voters) > len(voters)

    def _reaches_majority(self) -> bool:
        return self._peers.id_stored and self._is_majority(
            [self._node, *self._peers.connected_nodes]
        )

    # -- receiving

    def _send_reply(self, node: str, incarnation: int, reply: SubscriptionsReply) -> None:
        if node == self._node:
            self.on_reply(node, reply)
        # a new incarnation restarts the round numbers
        elif self._peers.incarnation_of(node) == incarnation:
            self._peers.send(node, payload(reply))

    @handles(PublishRequest)
    def on_publish_request(self, node: str, message: PublishRequest) -> None:
        """Deliver the messages published on ``node``, and reply with the receiver counts."""
        sender = self._record_sent(node, message.incarnation, message.number - 1)
        if sender is not None:
            self._declare_lost(sender, message.number - 1)
            sender.known = max(sender.known, message.number)
            sender.received = message.number
            self._updated_senders[node] = None
        respond = partial(self._send_reply, node, message.incarnation)
        self.subscriptions.deliver(
            message.messages, lambda counts: respond(SubscriptionsReply(message.round, counts))
        )

    @handles(SubscriptionsRequest)
    def on_query(self, node: str, request: SubscriptionsRequest) -> None:
        """Reply to a query from ``node`` about local subscriptions."""
        respond = partial(self._send_reply, node, self._peers.incarnation_of(node))
        topic = request.topic

        def on_found(names: list[bytes]) -> None:
            too_many = sum(map(len, names)) + 5 * len(names) > MAX_LISTED_BYTES
            respond(SubscriptionsReply(request.round, [], [] if too_many else names, too_many))

        if request.pattern is None:
            subscribers = self.subscriptions.topics[topic]
            counts = [len(subscribers.get(name, ())) for name in request.names]
            respond(SubscriptionsReply(request.round, counts))
        else:
            user = rules.unpack(request.user) if request.user else DEFAULT_USER
            self.subscriptions.find(topic, request.pattern, user, on_found)

    # -- gaps

    @handles(LastPublished)
    def on_last_published(self, node: str, message: LastPublished) -> None:
        """Merge gossiped sequence numbers, and check for a gap in the messages of ``node``."""
        for name, incarnation, number in message.senders:
            sender = None if name == self._node else self._record_sent(name, incarnation, number)
            if sender is not None and name == node:
                self._declare_lost(sender, number)

    def _record_sent(self, node: str, incarnation: int, number: int) -> _Sender | None:
        """Record a sequence number. Return None if a later incarnation is known."""
        sender = self._senders.get(node)
        if sender is None or sender.incarnation < incarnation:
            if sender is not None:
                self._declare_lost(sender, sender.known)
            sender = self._senders[node] = _Sender(incarnation)
        if sender.incarnation > incarnation:
            return None
        sender.known = max(sender.known, number)
        return sender

    def _declare_lost(self, sender: _Sender, number: int) -> None:
        """Disconnect all subscribers if a message up to ``number`` has not arrived."""
        if sender.received < number:
            mark("node missed Pub/Sub messages")
            sender.received = number
            self.subscriptions.disconnect_all()

    def _last_published(self, nodes: Sequence[str]) -> LastPublished:
        senders = ((node, self._senders[node]) for node in nodes if node in self._senders)
        return LastPublished([(node, each.incarnation, each.known) for node, each in senders])

    def _gossip(self) -> None:
        if self._updated_senders:
            broadcast(self._peers, self._last_published([*self._updated_senders]))
            self._updated_senders = {}

    # -- connections and timers

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        """Send a new peer all known sequence numbers, so that it can detect gaps."""
        if self._senders:
            self._peers.send(node, payload(self._last_published([*self._senders])))

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Stop waiting for a disconnected peer."""
        self._slow_nodes.pop(node, None)
        self._windows.pop(node, None)
        for pending in self._rounds.values():
            if node in pending.awaited:
                pending.awaited.remove(node)
        self.on_timer()

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Gossip, detect gaps and time out requests."""
        self._gossip()
        in_use = self._rounds or self._publishers or any(self.subscriptions.topics.values())
        if not (in_use or self._topology.control_due):
            return
        if not self._reaches_majority():
            self.subscriptions.disconnect_all()
        for node, sender in [*self._senders.items()]:
            if node != self._node and self._peers.incarnation_of(node) != sender.incarnation:
                self._declare_lost(sender, sender.known)
        self._forget_removed()
        cutoff = self._now() - self._timeout_s
        for number, pending in [*self._rounds.items()]:
            if pending.started <= cutoff:
                for node in pending.awaited:
                    if node != self._node:
                        self._slow_nodes.setdefault(node, _SlowNode(self._round))
            self._finish_if_complete(number)
        self._drop_publishers(lambda publisher: publisher.abandoned())
        self._send_waiting()

    def _forget_removed(self) -> None:
        """Enforce ``MAX_REMOVED_SENDERS`` deterministically, so that all nodes agree."""
        present = {self._node, *self._topology.listed, *self._peers.connected_nodes}
        removed = [(x.incarnation, n) for n, x in self._senders.items() if n not in present]
        for _, node in sorted(removed)[:-MAX_REMOVED_SENDERS]:
            del self._senders[node]

    @handles(NodeEvent.CLOSE)
    def close(self) -> None:
        """Fail all pending requests."""
        self._drop_publishers(lambda _: True)
        while self._rounds:
            self._rounds.popitem()[1].finish(None)


def _reject(publisher: _Publisher) -> None:
    publisher.finish([Result(Status.UNAVAILABLE)] * len(publisher.messages))


def _sum_counts(replies: Sequence[SubscriptionsReply]) -> list[Result]:
    columns = zip(*(each.counts for each in replies), strict=True)
    return [Result(Status.OK, number=sum(column)) for column in columns]
