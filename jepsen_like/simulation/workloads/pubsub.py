"""The Pub/Sub workload, with a record of the path of each message through the nodes.

A client cannot observe whether its script's messages were published. The record shows that, and
also whether the reply to ``PUBLISH`` was correct.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from jepsen_like.clients.resp import Args
from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.waivers import waive
from jepsen_like.workloads.pubsub import PubSubWorkload
from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Publication, PublishRequest

ENDLESS_SCRIPT: Final = b"redis.call('PUBLISH', ARGV[1], ARGV[2]) while true do end"
ABORTED: Final = b"aborted 0"
"""The message that a script publishes before it exceeds a limit. It must never be delivered."""


class SimPubSubWorkload(PubSubWorkload):
    """A ``PubSubWorkload`` that observes the nodes."""

    def __init__(self, target: SimTarget, checker: StateChecker) -> None:
        super().__init__(target, notifications=False)
        self._outcomes: dict[bytes, Status] = {}
        """The result of each message that a node has tried to publish."""
        self._receivers: defaultdict[bytes, set[str]] = defaultdict(set)
        checker.node_listeners.append(self._on_node)

    def _commands(self, key: bytes, number: int) -> list[Args]:
        endless = (b"eval", ENDLESS_SCRIPT, b"1", key, self._channel, ABORTED)
        return super()._commands(key, number) + [endless] * (self._random.random() < 0.02)

    def _was_published(self, data: bytes, scripted: bool) -> bool:
        outcome = self._outcomes.get(data)
        # After one failure, a node does not try the remaining messages of a pipeline.
        if outcome is None and all(each is Status.OK for each in self._outcomes_of(data)):
            self._host.violation("acknowledged message never published", repr(data))
        lost = scripted and outcome is not Status.OK
        return not waive(self._host.counts, "message of a script lost", lost)

    def _outcomes_of(self, data: bytes) -> list[Status]:
        """Return the results of all messages that have the same publisher as ``data``."""
        return [x for other, x in self._outcomes.items() if other.split()[0] == data.split()[0]]

    def _on_node(self, node: SimNode) -> None:
        channels = node.redis.channels
        channels.publish = partial(self._submit, node, channels.publish)  # type: ignore[method-assign]
        channels.on_publish_request = partial(self._receive, node, channels.on_publish_request)  # type: ignore[method-assign]

    def _submit(
        self,
        node: SimNode,
        publish: Callable[..., None],
        messages: Sequence[Publication],
        deadline: float,
        finish: FinishCallback,
        **options: Any,
    ) -> None:
        own = [each.data for each in messages if each.channel == self._channel]
        if ABORTED in own:
            self._host.violation("message of an aborted script published", node.name)
        # A transaction that should abort commits if the write before it fails, and publishes 0.
        own = [data for data in own if not data.endswith(b" 0")]
        for data in own:
            if data in self._outcomes:
                self._host.violation("message published twice", repr(data))
            self._outcomes[data] = Status.UNKNOWN

        def finished(results: Sequence[Result]) -> None:
            status = results[0].status
            members = node.topology.listed.keys()
            for data in own:
                self._outcomes[data] = status
                receivers = self._receivers[data]
                minority = len(members & receivers) < len(members - receivers) + (
                    node.topology.leaders[0] not in receivers
                )
                if (status is Status.OK and minority) or (
                    status is Status.UNAVAILABLE and receivers
                ):
                    details = f"{data!r} is {status.name} on {node.name}, and reached {receivers}"
                    self._host.violation("wrong outcome of a message", details)
            finish(results)

        publish(messages, deadline, finished, **options)

    def _receive(
        self,
        node: SimNode,
        receive: Callable[[str, PublishRequest], None],
        sender: str,
        request: PublishRequest,
    ) -> None:
        for message in request.messages:
            self._receivers[message.data].add(node.name)
        receive(sender, request)
