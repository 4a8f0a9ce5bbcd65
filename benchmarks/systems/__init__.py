"""The systems, such as etcd and Redis, that ``compare.py`` can measure, one per module.

Each module in this package, and each file passed with ``--system-file``, defines ``SYSTEMS``, a
list of ``ComparedSystem``. Each of these starts three nodes on free local ports with their data in
a given directory, and returns their addresses and protocol. A system that supports the Redis
protocol takes about 20 lines; see ``README.md`` in this directory.

``raftcache_nodes``  raftcache over RESP and HTTP, and in pure Python
``etcd``             etcd through its HTTP gateway
``redis_servers``    Redis, standalone and as a primary with two replicas and WAIT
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


class ComparedSystemError(Exception):
    """A benchmarked system could not be loaded, started or measured."""


@dataclass(frozen=True, slots=True)
class SystemSetup:
    """Startup options for a benchmarked system."""

    directory: Path
    """Empty data directory on the disk under test."""
    durable: bool
    """Whether writes must be synced to disk before they are acknowledged. If false, persistence may
    be disabled entirely.
    """
    groups: int = 1
    """Number of Raft groups or shards, for systems that support sharding.

    0 selects the system's default, or for raftcache the demo's.
    """


class TargetNodes(StrEnum):
    """The nodes that clients connect to."""

    LEADER = "leader"
    """All clients connect to the leader or primary."""
    FOLLOWER = "follower"
    """All clients connect to the same follower."""
    ALL = "all"
    """Clients are distributed across all nodes of the system."""


@dataclass(frozen=True, slots=True)
class BenchmarkLoad:
    """The parameters of one measurement: workload, client count, duration and target nodes."""

    workload: Workload
    clients: int
    seconds: float
    through: TargetNodes = TargetNodes.LEADER

    @property
    def name(self) -> str:
        """Display name, such as ``SET, 50 clients, pipeline 16``."""
        depth = self.workload.pipeline
        name = f"{self.workload.name.upper()}, {self.clients} client{'s' * (self.clients > 1)}"
        return name + (f", pipeline {depth}" if depth > 1 else "")


class RunningSystem:
    """Interface for preloading and measuring a system that has been started."""

    pids: Sequence[int] = ()
    """IDs of the node processes, used to measure server CPU time."""

    def generators(self, load: BenchmarkLoad) -> Sequence[str]:
        """Return the names of the load generators that can run ``load`` against this system.

        The result is empty if the system does not support the workload. ``ComparedSystem.notes``
        gives the reason.
        """
        raise NotImplementedError

    def fill(self, load: BenchmarkLoad) -> None:
        """Write every key that the workload of ``load`` reads, so that its reads do not miss."""
        raise NotImplementedError

    def run(self, generator: str, load: BenchmarkLoad) -> Mapping[str, Any]:
        """Run ``load`` with the named load generator.

        Returns:
            The fields of ``raftcache.tools.loadgen.report.LoadResult.summary`` that the generator
            reports.
        """
        raise NotImplementedError


class ComparedSystem:
    """A system to benchmark. Subclasses set ``name`` and ``description`` and implement
    ``start``.
    """

    name: ClassVar[str]
    """The name that selects this system in the ``--systems`` option of ``compare.py``."""
    description: ClassVar[str]
    """One-line description of the system, shown by ``--list`` and in reports."""
    linearizable: ClassVar[bool] = True
    """Whether reads and writes are linearizable in the measured configuration, even under
    failures.
    """
    programs: ClassVar[Sequence[str]] = ()
    """Executables that must be on ``PATH``."""
    packages: ClassVar[Sequence[str]] = ()
    """Debian packages that provide ``programs``, used by ``--install``."""
    install: ClassVar[str] = ""
    """Installation instructions for a system that has no Debian package."""

    def missing(self) -> str:
        """Return a message that lists the missing executables, or an empty string if there are
        none.
        """
        absent = [program for program in self.programs if shutil.which(program) is None]
        return f"{' and '.join(absent)} not found on PATH" if absent else ""

    def how_to_install(self) -> str:
        """Return an installation command or instructions."""
        return f"apt-get install {' '.join(self.packages)}" if self.packages else self.install

    def version(self) -> str:
        """Return the installed version, or an empty string if it is unknown."""
        return ""

    def notes(self, setup: SystemSetup) -> Sequence[str]:
        """Return caveats about this system's measurement, to print with the results."""
        return ()

    def start(self, setup: SystemSetup) -> AbstractContextManager[RunningSystem]:
        """Return a context manager that runs the nodes. They are ready to serve on entry."""
        raise NotImplementedError


def first_output_line(*command: str) -> str:
    """Return the first line of a command's output, or an empty string if it cannot be run."""
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    except OSError:
        return ""
    return (result.stdout or result.stderr).partition("\n")[0].strip()


def load_systems(extra_files: Iterable[Path] = ()) -> dict[str, ComparedSystem]:
    """Load the system definitions in this package and in ``extra_files``, keyed by name.

    Raises:
        ComparedSystemError: A file cannot be loaded, or two systems have the same name.
    """
    builtin_files = sorted(Path(__file__).parent.glob("[a-z]*.py"))
    systems_by_name: dict[str, ComparedSystem] = {}
    for path in [*builtin_files, *extra_files]:
        for system in _load_system_file(path):
            if system.name in systems_by_name:
                raise ComparedSystemError(f"{path}: duplicate system name {system.name!r}")
            systems_by_name[system.name] = system
    return systems_by_name


def _load_system_file(path: Path) -> list[ComparedSystem]:
    name = f"systems.{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise ComparedSystemError(f"{path}: no such Python file")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        raise ComparedSystemError(f"{path}: {type(error).__name__}: {error}") from error
    systems = getattr(module, "SYSTEMS", None)
    if not isinstance(systems, list) or not all(
        isinstance(each, ComparedSystem) for each in systems
    ):
        raise ComparedSystemError(
            f"{path}: must define SYSTEMS as a list of ComparedSystem instances"
        )
    return systems
