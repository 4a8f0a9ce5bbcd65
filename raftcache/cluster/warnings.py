"""The list of warnings: problems with credentials that do not affect readiness.

Each node derives its own warnings, and sends them to its peers when they change, together with
fingerprints of its authentication settings. Fingerprints never leave the peer connections.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Final

import structlog

from raftcache.cluster.dispatch import NodeEvent, handles, next_multiple
from raftcache.cluster.messages import CredentialReport, broadcast, payload
from raftcache.cluster.status_schema import NodeWarning
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.file_watcher import Problem
from raftcache.runtime.mutual_tls import stretch_secret

INTERVAL_S: Final = 1.0
_log = structlog.get_logger()


class Warnings:
    """The warnings of this node and its connected peers."""

    def __init__(self, peers: Peers, topology: Topology, credentials: NodeCredentials) -> None:
        self._peers = peers
        self._topology = topology
        self.credentials = credentials
        self.sources: list[Callable[[], Iterable[Problem]]] = [credentials.problems]
        self.fingerprints: dict[str, bytes] = {}
        """Values that all members should share, by setting. Empty means that it is not set."""
        self._confidential: dict[str, bytes] = {}
        self._hashes: dict[str, asyncio.Future[bytes]] = {}
        self._own = CredentialReport([], {})
        self._reports: dict[str, CredentialReport] = {}
        self._due_at = 0.0

    def compare_confidential(self, setting: str, lines: Iterable[bytes]) -> None:
        """Compare ``lines`` between members by an scrypt hash, with the cluster ID as its salt."""
        if content := b"\n".join(sorted({*lines})):
            self._confidential[setting] = content
        else:
            self.fingerprints[setting] = b""

    def all(self) -> tuple[NodeWarning, ...]:
        reports = sorted({**self._reports, self._topology.node: self._own}.items())
        return tuple(NodeWarning(node, *x) for node, report in reports for x in report.warnings)

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        runtime = self._peers.runtime
        if runtime.now() < self._due_at:
            return
        self._due_at = next_multiple(runtime.now(), INTERVAL_S)
        while self._confidential and self._reports and (salt := self._peers.membership.cluster_id):
            setting, content = self._confidential.popitem()
            self._hashes[setting] = runtime.in_thread(partial(stretch_secret, content, salt))
        for setting in [name for name, future in self._hashes.items() if future.done()]:
            with contextlib.suppress(ValueError, MemoryError):  # scrypt lacked memory
                self.fingerprints[setting] = self._hashes.pop(setting).result()
        own = self.fingerprints | self.credentials.fingerprints()
        members = self._topology.members
        others = {x: self._reports[x].fingerprints for x in members if x in self._reports}
        found = [*(each for source in self.sources for each in source()), *differences(own, others)]
        report = CredentialReport([*found], own)
        if report != self._own:
            for kind, message in found:
                if kind != "reload" and (kind, message) not in self._own.warnings:
                    _log.warning("credentials need attention", reason=message)
            self._own = report
            broadcast(self._peers, report)

    @handles(CredentialReport)
    def on_report(self, node: str, report: CredentialReport) -> None:
        self._reports[node] = report

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        self._peers.send(node, payload(self._own))

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self._reports.pop(node, None)


def differences(
    own: Mapping[str, bytes], others: Mapping[str, Mapping[str, bytes]]
) -> Iterator[Problem]:
    """Yield the settings that this node lacks, or whose value here is not the most common one."""
    for setting, value in sorted(own.items()):
        values = {node: each[setting] for node, each in others.items() if each.get(setting)}
        counts = Counter(values.values())
        if any(count > counts[value] for count in counts.values()):
            nodes = ", ".join(node for node, other in values.items() if other != value)
            state = "differs from that of" if value else "is not set, unlike on"
            yield "authentication", f"{setting} {state} {nodes}; use the same on all nodes"
