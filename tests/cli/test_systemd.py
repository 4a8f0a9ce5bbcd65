"""Tests of systemd notifications, using a real ``NOTIFY_SOCKET``."""

import contextlib
import socket
import uuid
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from raftcache.cli.systemd import STALL_TIMEOUT_S, SystemdNotifier
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, is_ready
from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture(params=["abstract"])
def manager(
    request: Any, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> Iterator[socket.socket]:
    """The socket on which systemd would receive notifications."""
    name = f"@{uuid.uuid4()}" if request.param == "abstract" else str(tmp_path / "notify")
    monkeypatch.setenv("NOTIFY_SOCKET", name)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(name.replace("@", "\0"))
        listening.setblocking(False)
        yield listening


class NotifierHarness:
    """A notifier with a scripted node state and a manually advanced clock."""

    def __init__(self, manager: socket.socket, reason: str | None, has_leaders: bool) -> None:
        self.manager = manager
        self.reason = reason
        self.has_leaders = has_leaders
        self._now = 0.0
        self.notifier = SystemdNotifier(self, lambda: self.reason, lambda: self.has_leaders)  # type: ignore[arg-type]
        self.notifier.start()

    def now(self) -> float:
        return self._now

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Mock:
        self._next_call_at = self._now + delay_s
        self._callback = callback
        self._timer = Mock()
        return self._timer

    def advance(self, seconds: float, *, listening: bool = True) -> list[str]:
        end = self._now + seconds
        lines = []
        while True:
            with contextlib.suppress(BlockingIOError):
                while listening:
                    lines += self.manager.recv(4096).decode().split("\n")
            if self._next_call_at > end or self._timer.cancel.called:
                return lines
            self._now = self._next_call_at
            self._callback()


def test_systemd_start_waits_indefinitely_for_catch_up(
    manager: socket.socket,
) -> None:
    harness = NotifierHarness(manager, "group 1 has not caught up", has_leaders=True)
    assert {*harness.advance(60)} == {"WATCHDOG=1", "STATUS=not ready: group 1 has not caught up"}
    harness.has_leaders = False  # during an election
    assert "READY=1" not in harness.advance(1)
    harness.reason = None
    lines = harness.advance(60)
    assert (lines.count("READY=1"), lines[-1]) == (1, "STATUS=ready")
    assert lines.count("WATCHDOG=1") >= 60


def test_systemd_start_completes_while_waiting_for_peers(manager: socket.socket) -> None:
    harness = NotifierHarness(
        manager, "the others\nREADY=1 " + "are missing " * 1000, has_leaders=False
    )
    lines = harness.advance(STALL_TIMEOUT_S - 1)
    assert "READY=1" not in lines
    assert lines[-1].startswith("STATUS=not ready: the others READY=1 are missing")
    assert "READY=1" in harness.advance(2)
    harness.notifier.stopping(100.0)
    assert harness.advance(10) == ["STOPPING=1", "STATUS=stopping", "EXTEND_TIMEOUT_USEC=120000000"]


@pytest.mark.slow
def test_systemd_ready_is_resent_if_socket_buffer_was_full(manager: socket.socket) -> None:
    harness = NotifierHarness(manager, "group 1 has not caught up", has_leaders=True)
    harness.advance(600, listening=False)
    harness.reason = None
    harness.advance(1, listening=False)
    assert harness.advance(2).count("READY=1") == 1


@pytest.mark.integration
@pytest.mark.parametrize("manager", ["path"], indirect=True)
def test_systemd_receives_ready_watchdog_and_stopping_from_real_node(
    manager: socket.socket,
) -> None:
    def wait_for_line(line: str) -> list[str]:
        while line not in (lines := manager.recv(4096).decode().split("\n")):
            pass
        return lines

    manager.settimeout(WAIT_TIMEOUT_S)
    with LocalCluster(ClusterSpec(nodes=1, port=0, memory=True)) as cluster:
        cluster.bootstrap()
        assert "STATUS=ready" in wait_for_line("READY=1")
        assert is_ready(cluster.urls[0])
        wait_for_line("WATCHDOG=1")
        cluster.nodes[0].process.terminate()
        wait_for_line("STOPPING=1")
        assert cluster.nodes[0].process.wait(WAIT_TIMEOUT_S) == 0
