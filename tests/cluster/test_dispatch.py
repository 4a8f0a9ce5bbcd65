"""Tests of the delivery of messages and events to components."""

from annotationlib import Format, get_annotations

from raftcache.cluster.dispatch import Dispatcher, NodeEvent, handles
from raftcache.cluster.messages import Message, PinLeader
from tests.support.cluster.stage import Stage


class Component:
    def __init__(self, calls: list[object]) -> None:
        self.calls = calls

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        self.calls.append((self, node))


def test_dispatcher_has_one_handler_for_each_message_type(stage: Stage) -> None:
    for kind in Message.__subclasses__():
        ((component, name),) = stage.node().dispatcher.handlers[kind]
        _, message, _ = get_annotations(
            getattr(type(component), name), format=Format.STRING
        ).values()
        assert kind.__name__ in message.split(" | ")


def test_dispatcher_emits_in_order_of_registration() -> None:
    dispatcher = Dispatcher()
    calls = list[object]()
    first, second = Component(calls), Component(calls)
    dispatcher.register(second, first)
    dispatcher.emit(NodeEvent.PEER_UP, "n2")
    assert calls == [(second, "n2"), (first, "n2")]


def test_dispatcher_ignores_message_without_handler() -> None:
    assert Dispatcher().deliver("n2", PinLeader(0)) is None
