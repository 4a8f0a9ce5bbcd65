"""The scheduling of TLS handshakes, with a TLS library that only records its input."""

import ssl
from collections.abc import Callable
from unittest.mock import MagicMock

import pytest

from raftcache.server.net import tls
from tests.support.jepsen.world import World

STEP_S = 0.01
PAUSE_S = STEP_S


class Server(World):
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.runtime = self.start("a")
        self.steps = list[bytes]()
        monkeypatch.setattr(self.runtime, "now", lambda: STEP_S * len(self.steps))
        monkeypatch.setattr(tls, "WatchedFiles", files := MagicMock())
        files().value.context.wrap_bio = self._wrap_bio
        settings = MagicMock(max_tls_handshakes=10, tls_handshake_timeout=10)
        self._manager = tls.TlsManager(self.runtime, settings, lambda _: None)

    def _wrap_bio(self, incoming: ssl.MemoryBIO, *_: object) -> MagicMock:
        def do_handshake() -> None:
            self.steps.append(incoming.read().removeprefix(b"\x16"))
            self.runtime.tick.spend(STEP_S)
            raise ssl.SSLWantReadError

        return MagicMock(do_handshake=do_handshake)

    def connect(self, name: bytes, host: str = "10.0.0.1") -> tuple[tls.TlsTransport, MagicMock]:
        client = self._manager.wrap(MagicMock(host=host))
        socket = MagicMock()
        socket.is_closing.return_value = False
        client.connection_made(socket)
        client.data_received(b"\x16" + name)
        return client, socket


def test_steps_are_paced_and_only_the_second_overtakes(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    (client, _), *_ = map(server.connect, (b"a1", b"b1", b"c1"))
    server.run(PAUSE_S / 2)
    assert server.steps == [b"a1"]
    for data in b"a2", b"a3":
        client.data_received(data)
        server.run(PAUSE_S)
    server.run(1)
    assert server.steps == [b"a1", b"a2", b"b1", b"c1", b"a3"]


def test_queued_handshake_of_closed_connection_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    _, socket = server.connect(b"gone")
    socket.pause_reading.assert_not_called()
    socket.is_closing.return_value = True
    client, socket = server.connect(b"frag")
    client.data_received(b"mented")
    socket.pause_reading.assert_called_once()
    server.run(1)
    assert server.steps == [b"fragmented"]


def test_step_that_queues_another_does_not_skip_the_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """A turn of the accept queue does so."""
    server = Server(monkeypatch)
    server._manager.schedule(lambda: [server.connect(name) for name in (b"a1", b"b1")])
    server.run(PAUSE_S / 2)
    assert server.steps == [b"a1"]


def test_timeout_counts_only_the_wait_for_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    monkeypatch.setattr(server.runtime, "now", lambda: server.scheduler.now)
    monkeypatch.setattr(server._manager, "schedule", lambda step, **_: queue.append(step))
    queue: list[Callable[[], None]] = []
    client, socket = server.connect(b"a1")
    for data in b"a2", b"a3":
        server.run(60)
        queue.pop()()
        server.run(4)
        client.data_received(data)
    queue.pop()()
    server.run(1)
    socket.abort.assert_not_called()
    server.run(2)
    socket.abort.assert_called_once()


def test_network_stalls_only_by_several_unanswered_handshakes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = Server(monkeypatch)
    monkeypatch.setattr(server.runtime, "now", lambda: server.scheduler.now)
    for _ in range(tls.MAX_UNANSWERED):
        server.connect(b"a")
    server.connect(b"b", "10.0.0.2")
    server.run(tls.UNANSWERED_S / 2)
    assert server._manager.stalling_networks() == []
    server.run(tls.UNANSWERED_S)
    assert server._manager.stalling_networks() == ["10.0.0.1"]


def test_burst_beyond_the_limit_waits_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    clients = {b"%d" % number: server.connect(b"%d" % number) for number in range(30)}
    server.run(1)
    assert len(server.steps) == 9
    server.connect(b"probe", "10.0.0.2")
    server.run(1)
    assert server.steps[-1] == b"probe"
    for ended in range(len(clients)):
        client, _ = clients[[name for name in server.steps if name in clients][ended]]
        client.connection_lost(None)
        server.run(1)
    assert sorted(server.steps) == sorted([*clients, b"probe"])
    for _, socket in clients.values():
        socket.abort.assert_not_called()


def test_stalled_handshake_yields_to_a_waiting_one(monkeypatch: pytest.MonkeyPatch) -> None:
    server = Server(monkeypatch)
    monkeypatch.setattr(server.runtime, "now", lambda: server.scheduler.now)
    stalled = [server.connect(b"stalled")[1] for _ in range(9)]
    departed, _ = server.connect(b"departed")
    server.connect(b"waiting")
    server.run(tls.STALLED_S - 1)
    departed.connection_lost(None)
    assert server.steps == [b"stalled"] * 9
    server.run(2)
    assert server.steps[9:] == [b"waiting"]
    assert [socket.abort.call_count for socket in stalled] == [1] + [0] * 8
