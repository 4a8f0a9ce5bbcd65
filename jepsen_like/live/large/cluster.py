"""The nodes of the large test, and the figures that are collected from them."""

import json
import shutil
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from jepsen_like.clients.target import Client
from jepsen_like.live.large import probe
from jepsen_like.live.lasting_command import ProtectedClient
from jepsen_like.live.system import SystemOptions
from jepsen_like.live.systems.proxy import ProxyNetwork
from jepsen_like.live.systems.raftcache_processes import RaftcacheSystem
from raftcache.config import Settings
from raftcache.config.memory import resident_bound
from raftcache.testing.local_cluster import PYTHON

NODES: Final = 3
GROUPS: Final = 2
"""The number that automatic splits reach."""


@dataclass(slots=True)
class Figures:
    """The measurements of one step. Sizes are the peak of any one node."""

    stall: tuple[float, str] = (0.0, "")
    """Seconds and location."""
    resident_bytes: int = 0
    disk_bytes: int = 0
    transfers: int = 0
    """Snapshot transfers that began."""
    copies: Counter[tuple[str, int]] = field(default_factory=Counter)
    """Installed snapshots by (node, group)."""
    warnings: Counter[str] = field(default_factory=Counter)


class _DirectNetwork(ProxyNetwork):
    """Bypasses the proxies, which would copy gigabytes in Python."""

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        return self.listen(target, service)


class LargeCluster(RaftcacheSystem):
    """Durable nodes with default settings and one spare. The workers use only protected keys."""

    uses_tls = False

    def __init__(self, max_memory: int, limits: Mapping[str, object] | None = None) -> None:
        super().__init__(SystemOptions(NODES, GROUPS, spares=1), _DirectNetwork())
        self.max_memory = max_memory
        self.limits = {**(limits or {})}
        members = "n1=127.0.0.1:1/127.0.0.1:2"
        values = {"node": "n1", "members": members, "memory": True, "max_memory": max_memory}
        node = Settings(**values, **self.limits)
        if self.uses_tls:
            node = Settings(**values, **self.limits, tls_cert_file="cert", tls_key_file="key")
        self.capacity = node.capacity_bytes
        self.resident_bound = max(max_memory, resident_bound(self.capacity, node.overhead_bytes))
        self.figures = Figures()
        self.latest: dict[str, probe.Sample] = {}
        self._offsets: Counter[Path] = Counter()

    def settings_for_test(self, node: str) -> dict[str, object]:
        return {"max_memory": self.max_memory, **self.limits}

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        serve = ("serve", "--config", str(self.directory / f"{node}.toml"))
        return [[*PYTHON, "-m", probe.__name__, str(self._samples_file(node)), *serve]]

    def connect(self, node: str, protocol: str) -> Client:
        return ProtectedClient(super().connect(node, protocol))

    async def stop(self) -> None:
        await super().stop()
        shutil.rmtree(self.directory / "data", ignore_errors=True)

    def collect(self) -> None:
        """Add the nodes' new samples and log events to ``figures``."""
        figures = self.figures
        for node in self.machines:
            for sample in map(probe.Sample._make, self._new_lines(self._samples_file(node), b"[")):
                figures.stall = max(figures.stall, (sample.stall_s, f"{node}: {sample.location}"))
                figures.resident_bytes = max(figures.resident_bytes, sample.resident_bytes)
                self.latest[node] = sample
            for line in self._new_lines(self.log_file(node), b"{"):
                if line["event"] == "snapshot transfer started":
                    figures.transfers += 1
                elif line["event"] == "snapshot installed":
                    figures.copies[node, line["group"]] += 1
                elif line["level"] != "info":
                    figures.warnings[line["event"]] += 1

    def _samples_file(self, node: str) -> Path:
        return self.directory / f"{node}.samples"

    def _new_lines(self, path: Path, prefix: bytes) -> list[Any]:
        if not path.exists():
            return []
        with path.open("rb") as file:
            file.seek(self._offsets[path])
            lines = file.read().split(b"\n")[:-1]
        self._offsets[path] += sum(map(len, lines)) + len(lines)
        return [json.loads(line) for line in lines if line.startswith(prefix)]
