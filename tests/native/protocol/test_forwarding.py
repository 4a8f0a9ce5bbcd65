"""Commands of clients whose node does not lead."""

from __future__ import annotations

import pytest

from raftcache.cluster.routing import forwarder
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end


@pytest.mark.parametrize("native", [True, False])
def test_clients_of_every_node_get_the_same_answers(native: bool) -> None:
    """Also when some of the nodes run in plain Python."""
    stage = Stage(durable=False, size=3, groups=4)
    clients = [
        Client(stage, name, front_end(stage, name, native or name == "n1"))
        for name in stage.cluster.names
    ]
    keys = [f"key:{number}" for number in range(40)]
    for number, client in enumerate(clients):
        told = client.ask(*(("SET", key, f"{number} {key}") for key in keys))
        assert told == [b"+OK\r\n"] * len(keys)
        expected = [b"$%d\r\n%d %s\r\n" % (len(key) + 2, number, key.encode()) for key in keys]
        for reader in clients:
            assert reader.ask(*(("GET", key) for key in keys)) == expected
            assert reader.ask(("GET", "none"), ("GET", keys[0])) == [b"$-1\r\n", expected[0]]


def test_long_values_come_in_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "PART_BYTES", 3000)
    stage = Stage(durable=False, size=3, groups=1, replication=1, native=True)
    clients = [Client(stage, name, front_end(stage, name, True)) for name in stage.cluster.names]
    keys = [f"key:{number}" for number in range(5)]
    values = ["x" * 700 * number for number in range(5)]
    clients[0].ask(*(("SET", key, value) for key, value in zip(keys, values, strict=True)))
    expected = [b"$%d\r\n%s\r\n" % (len(value), value.encode()) for value in values]
    for client in clients:
        reads = [("GET", key) for key in [*keys, "none"]]
        assert client.ask(*reads) == [*expected, b"$-1\r\n"]
