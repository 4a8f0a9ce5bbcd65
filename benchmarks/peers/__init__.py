"""The stores that ``compare.py`` can measure, one per file.

A file here, or one given with ``--peer-file``, sets ``PEERS``, a list of ``Peer``. A peer starts
three nodes on free ports of this machine, with their data in a given directory, and returns their
addresses and protocol; ``compare.py`` does the rest. A store with Redis's protocol takes about
twenty lines: see ``README.md`` in this directory.

``raftcache_nodes``  raftcache, over Redis's protocol and over HTTP, also in plain Python
``etcd``             etcd, over its HTTP gateway
``redis_servers``    Redis: a primary with two replicas and WAIT, and one server alone
"""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, ClassVar

from raftcache.tools.loadgen.workload import Workload


class PeerError(Exception):
    """A peer cannot be loaded, started or measured; the message says why."""


@dataclass(frozen=True, slots=True)
class Setup:
    """Options with which a peer is started."""

    directory: Path
    """An empty directory for the peer, on the disk that is measured."""
    durable: bool
    """Whether a write has to be on disk when it is acknowledged. Otherwise nothing has to be on
    disk."""
    groups: int = 1
    """Number of Raft groups or shards, for stores that have them."""


class Through(StrEnum):
    """The nodes to which clients connect."""

    LEADER = "leader"
    """The leader, or the primary."""
    FOLLOWER = "follower"
    """All at the same follower."""
    ALL = "all"
    """Spread over all nodes."""


@dataclass(frozen=True, slots=True)
class Load:
    """A load."""

    workload: Workload
    clients: int
    seconds: float
    through: Through = Through.LEADER

    @property
    def name(self) -> str:
        """``SET`` or ``GET``, with the depth of the pipeline if there is one."""
        depth = self.workload.pipeline
        return self.workload.name.upper() + (f", pipelines of {depth}" if depth > 1 else "")


class Running:
    """A running peer."""

    pids: Sequence[int] = ()
    """Processes of its nodes, whose CPU time is measured."""

    def generators(self, load: Load) -> Sequence[str]:
        """The load generators that can run this load; none if the peer does not support it
        (``Peer.notes`` says why)."""
        raise NotImplementedError

    def fill(self, load: Load) -> None:
        """Store every key that the load reads."""
        raise NotImplementedError

    def run(self, generator: str, load: Load) -> Mapping[str, Any]:
        """Run the load. Returns the fields of ``raftcache.tools.loadgen.report.Report.summary``
        that the generator reports."""
        raise NotImplementedError


class Peer:
    """A store to compare with. Subclasses set the first attributes and write ``start``."""

    name: ClassVar[str]
    """The name in ``--peers``."""
    about: ClassVar[str]
    """A description in one line."""
    linearizable: ClassVar[bool] = True
    """Whether its writes and reads, as measured here, are linearizable, also after failures."""
    programs: ClassVar[Sequence[str]] = ()
    """Programs that have to be on ``PATH``."""
    packages: ClassVar[Sequence[str]] = ()
    """The Debian packages of these programs, for ``--install``."""
    install: ClassVar[str] = ""
    """Instructions to install it, if there is no package."""

    def missing(self) -> str:
        """The missing programs of this machine, in words; empty: none."""
        absent = [program for program in self.programs if shutil.which(program) is None]
        return f"no {' and no '.join(absent)} on PATH" if absent else ""

    def how_to_install(self) -> str:
        """A command that installs it, or where to find it."""
        return f"apt-get install {' '.join(self.packages)}" if self.packages else self.install

    def version(self) -> str:
        """The version that is installed."""
        return ""

    def notes(self, setup: Setup) -> Sequence[str]:
        """Sentences that a reader of the figures has to know."""
        return ()

    def start(self, setup: Setup) -> AbstractContextManager[Running]:
        """A context in which three nodes run. They serve when it is entered."""
        raise NotImplementedError


def output_of(*command: str) -> str:
    """The first line of a program's output, for ``version``; empty: it does not run."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    except OSError:
        return ""
    return (done.stdout or done.stderr).partition("\n")[0].strip()


def load_peers(more: Iterable[Path] = ()) -> dict[str, Peer]:
    """All peers by name, from the files of this directory and from others."""
    here = sorted(Path(__file__).parent.glob("[a-z]*.py"))
    found: dict[str, Peer] = {}
    for path in [*here, *more]:
        for peer in _peers_of(path):
            if peer.name in found:
                raise PeerError(f"{path}: there is a peer {peer.name!r} already")
            found[peer.name] = peer
    return found


def _peers_of(path: Path) -> list[Peer]:
    name = f"peers.{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise PeerError(f"{path}: there is no such Python file")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        raise PeerError(f"{path}: {type(error).__name__}: {error}") from error
    peers = getattr(module, "PEERS", None)
    if not isinstance(peers, list) or not all(isinstance(each, Peer) for each in peers):
        raise PeerError(f"{path}: it sets no PEERS, a list of Peer")
    return peers
