"""The parameters and the outcome of a test run, from which reports are generated."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from jepsen_like.checkers.history import Evidence
from jepsen_like.clients.measurements import Measurements
from jepsen_like.faults.schedule import Fault
from jepsen_like.live.verdict.cases import Cases
from jepsen_like.live.verdict.history_checker import HistoryChecker
from jepsen_like.live.verdict.usage import UsageLog

LIVENESS_VIOLATIONS: Final = frozenset({"no recovery after faults ended", "node exited"})
"""Kinds of violations that fail a run only if ``System.guarantees_liveness`` is set."""
MIN_FAULT_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class RunPlan:
    """All parameters of a run other than the system under test."""

    seconds: float
    """Duration of the fault injection phase."""
    seed: int
    durable: bool
    workloads: tuple[str, ...]
    faults: tuple[Fault, ...]
    rate: float = 300.0
    """Total requests per second across all test clients, or 0 for unlimited."""
    duty_cycle: float = 1.0
    """Fraction of the time during which each feature workload sends requests."""
    concurrency: int = 20
    operation_timeout_s: float = 3.0
    """Timeout of an operation, including all its attempts."""
    attempt_timeout_s: float = 1.0
    check_seconds: float = 300.0
    """Time limit for checking the keys that are still unchecked when the run ends."""
    fault_free_s: float = 3.0
    """How long the load continues after the faults have ended."""
    command: str | None = None
    """Shell command to run during fault injection. The faults end when it exits."""
    soak: bool = False
    """Whether to sample the nodes' resource usage and require that it levels off."""
    families: tuple[str, ...] = ()
    """The requested fault families. A short schedule lacks some of them."""
    evict: bool = False
    """Whether to force evictions throughout the fault injection phase, if the system can."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated guarantee, detected ``at_s`` seconds after the start of the run."""

    at_s: float
    kind: str
    description: str
    check: str
    """The name of the check that failed (see ``checks``)."""
    evidence: Evidence = ()


@dataclass(slots=True)
class InjectedFault:
    """A fault that was injected. Times are in seconds since the start of the run."""

    family: str
    description: str
    start_s: float
    end_s: float | None = None
    """None while the fault is active, which includes the time until a stopped node is ready."""
    is_evidence: bool = True
    """False if the fault injection phase ended it before ``MIN_FAULT_S``."""

    @property
    def span(self) -> tuple[float, float]:
        """The fault's (start, end), which has zero length while the fault is active."""
        return self.start_s, self.start_s if self.end_s is None else self.end_s


@dataclass(frozen=True, slots=True)
class ProgramExit:
    """Exit of the user's ``--command`` program, ``at_s`` seconds after the start of the run."""

    command: str
    status: int
    """Shell-style exit status, which is 128 + N if the program was killed by signal N."""
    at_s: float
    stopped_by: int | None
    """The signal that the harness sent, or None if the program exited on its own."""

    @property
    def failed(self) -> bool:
        """Whether the status is nonzero for a reason other than the harness's own signal."""
        expected = [0] if self.stopped_by is None else [0, 128 + self.stopped_by]
        return self.status not in expected


@dataclass(slots=True)
class RunOutcome:
    violations: list[Violation]
    undecided: list[str]
    """Keys that were not checked in time."""
    measurements: Measurements
    checker: HistoryChecker
    faults: list[InjectedFault]
    no_quorum_spans: list[tuple[float, float]]
    """Intervals during which some group had no working quorum."""
    load_s: tuple[float, float]
    """Start and end of the load, without the final reads."""
    cpu_s: dict[str, float]
    """CPU seconds of this process (clients and proxies) and its children (nodes and checker)."""
    completed: bool = True
    """False if the run was interrupted."""
    trace: list[tuple[float, str]] = field(default_factory=list)
    """Faults, violations and other events, as (seconds, description)."""
    program: ProgramExit | None = None
    feature_checks: dict[str, int] = field(default_factory=dict)
    """Number of replies, messages or other items checked by each feature workload."""
    usage: UsageLog | None = None
    """The resource usage of the nodes, in a soak test."""
    unread_keys: int = 0
    """Number of keys whose final reads did not complete."""
    stalled_s: float = 0.0
    """Time for which the clients' own event loop was late."""
    saturated_s: float = 0.0
    """Time for which the machine had no CPU to spare."""
    leaders: list[tuple[float, frozenset[str]]] = field(default_factory=list)
    """Each change of the nodes that lead a group, with the time at which it was observed."""
    cases: Cases = field(default_factory=Cases)
    skipped: Counter[str] = field(default_factory=Counter)
    """Number of faults, by family, that were requested but not injected."""
