"""Tests of forwarding fast-path commands from a non-leader node."""

import pytest

from raftcache.cluster.routing import forwarder
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end


@pytest.mark.parametrize("native", [True, False])
def test_forwarding_returns_same_replies_on_every_node(native: bool) -> None:
    """This includes clusters in which some nodes run without the fast path."""
    stage = Stage(durable=False, size=3, groups=4)
    clients = [
        Client(stage, name, front_end(stage, name, native or name == "n1"))
        for name in stage.cluster.names
    ]
    keys = [f"key:{number}" for number in range(40)]
    for number, client in enumerate(clients):
        replies = client.pipeline(*(("SET", key, f"{number} {key}") for key in keys))
        assert replies == [b"+OK\r\n"] * len(keys)
        expected = [b"$%d\r\n%d %s\r\n" % (len(key) + 2, number, key.encode()) for key in keys]
        for reader in clients:
            assert reader.pipeline(*(("GET", key) for key in keys)) == expected
            assert reader.pipeline(("GET", "none"), ("GET", keys[0])) == [b"$-1\r\n", expected[0]]


def test_forwarded_large_values_span_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "MAX_CHUNK_BYTES", 3000)
    stage = Stage(durable=False, size=3, groups=1, replication=1, native=True)
    clients = [Client(stage, name, front_end(stage, name, True)) for name in stage.cluster.names]
    keys = [f"key:{number}" for number in range(5)]
    values = ["x" * 700 * number for number in range(5)]
    clients[0].pipeline(*(("SET", key, value) for key, value in zip(keys, values, strict=True)))
    expected = [b"$%d\r\n%s\r\n" % (len(value), value.encode()) for value in values]
    for client in clients:
        reads = [("GET", key) for key in [*keys, "none"]]
        assert client.pipeline(*reads) == [*expected, b"$-1\r\n"]
