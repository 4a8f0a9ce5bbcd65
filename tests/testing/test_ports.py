"""Tests of port allocation for nodes that may be restarted."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftcache.testing import ports


def test_free_ports_are_distinct_bindable_and_not_ephemeral() -> None:
    lowest_ephemeral = int(ports.EPHEMERAL_RANGE_FILE.read_text().split()[0])
    found = ports.free_ports(20)
    assert len(set(found)) == 20
    assert max(found) < lowest_ephemeral
    for port in found[:3]:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", port))


def test_free_ports_skips_port_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (taken,) = ports.free_ports(1)
    monkeypatch.setattr(ports, "LOWEST_PORT", taken)
    limit = tmp_path / "ip_local_port_range"
    limit.write_text(f"{taken + 1}\t60999\n")
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", limit)
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", taken))
        # The range covers the 1,000 ports below the limit, so it includes the port in use.
        monkeypatch.setattr(ports.random.SystemRandom, "shuffle", lambda self, x: x.reverse())
        (other,) = ports.free_ports(1)
    assert other < taken


IN_ORDER = """
from raftcache.testing import ports
ports.random.SystemRandom.shuffle = lambda self, x: None
print(*ports.free_ports(20))
"""


def test_free_ports_are_reserved_across_calls_and_processes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clusters that start concurrently allocate their ports before any node is listening."""
    monkeypatch.setattr(ports.random.SystemRandom, "shuffle", lambda self, x: None)
    allocated = ports.free_ports(20) + ports.free_ports(20)
    other = subprocess.run([sys.executable, "-c", IN_ORDER], stdout=subprocess.PIPE, check=True)
    assert len({*allocated, *map(int, other.stdout.split())}) == 60


def test_free_ports_raises_if_too_few_are_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit = tmp_path / "ip_local_port_range"
    limit.write_text("10010\t60999\n")
    monkeypatch.setattr(ports, "EPHEMERAL_RANGE_FILE", limit)
    monkeypatch.setattr(ports.socket.socket, "bind", _fail_bind)
    with pytest.raises(ports.PortsError, match="cannot find 3 free ports"):
        ports.free_ports(3)


def _fail_bind(*address: object) -> None:
    raise OSError("address already in use")
