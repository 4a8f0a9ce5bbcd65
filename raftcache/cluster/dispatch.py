"""Delivery of peer messages and node events to the components of a node.

A component marks its handlers with ``@handles``. A message type has one handler, which receives the
sender and the message, and may return a reply. A ``NodeEvent`` has any number of handlers, which
run in the order in which their components were registered.
"""

import enum
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from raftcache.cluster.messages import Message

CONTROL_INTERVAL_S: Final = 0.5
SETTLE_S: Final = 1.0
"""Time after a change in which ``NodeEvent.CONTROL`` occurs every half heartbeat."""


class NodeEvent(enum.Enum):
    START = enum.auto()
    """Occurs once the node has loaded its data, which can take minutes, and can reach its peers."""
    TIMER = enum.auto()
    """Occurs every half heartbeat, or every heartbeat on an idle node. Handlers must be cheap."""
    CONTROL = enum.auto()
    """Precedes ``TIMER`` once per ``CONTROL_INTERVAL_S``, and always while the cluster changes.

    See ``Topology.changing``.
    """
    PEER_UP = enum.auto()
    """Handlers receive the peer's ID."""
    PEER_DOWN = enum.auto()
    """Handlers receive the peer's ID."""
    CONGESTION = enum.auto()
    """Handlers receive the peer's ID and whether its send buffer is full."""
    SLOTS = enum.auto()
    """Occurs after a split has replaced ``Topology.slots``. Handlers receive the previous map."""
    CLOSE = enum.auto()
    """Occurs before the node closes its connections and replicas."""


_DECLARED: Final[defaultdict[tuple[str, str], dict[NodeEvent | type[Message], str]]] = defaultdict(
    dict
)
"""The names of the handlers, by module and class name."""


def next_multiple(now: float, interval_s: float) -> float:
    """Return when periodic work is next due, so that all such work shares ticks and frames."""
    return (now // interval_s + 1) * interval_s


def handles[Method: Callable[..., Message | None]](
    *kinds: NodeEvent | type[Message],
) -> Callable[[Method], Method]:
    """Mark a method as its class's handler of the given events or message types."""

    def declare(method: Method) -> Method:
        owner, _, name = method.__qualname__.rpartition(".")
        _DECLARED[method.__module__, owner].update(dict.fromkeys(kinds, name))
        return method

    return declare


class Dispatcher:
    """The handlers of one node. They are called by name, so that the simulator can wrap them."""

    def __init__(self) -> None:
        self.handlers: dict[NodeEvent | type[Message], tuple[tuple[object, str], ...]] = {}

    def register(self, *components: object) -> None:
        for component in components:
            for cls in type(component).__mro__:
                for kind, name in _DECLARED[cls.__module__, cls.__qualname__].items():
                    self.handlers[kind] = (*self.handlers.get(kind, ()), (component, name))

    def emit(self, event: NodeEvent, *args: object) -> None:
        for component, name in self.handlers.get(event, ()):
            getattr(component, name)(*args)

    def deliver(self, sender: str, message: Message) -> Message | None:
        """Return the handler's reply, if any. A message without a handler is ignored."""
        reply: Message | None = None
        for component, name in self.handlers.get(type(message), ()):
            reply = getattr(component, name)(sender, message)
        return reply
