"""The table of ``python -m jepsen_like table``: the verdicts of runs with one nemesis each.

It also says what each nemesis is good at finding. It is made from the ``verdict.json`` of each run,
and links to the reports.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.live.systems.registry import CONTROLS
from jepsen_like.live.verdict.outcome import LIVENESS
from jepsen_like.live.verdict.results import Facts, percent

FINDS: Final = {
    "partition-halves": "two leaders, a minority that acknowledges writes",
    "partition-one": "a node that answers alone, or deposes a healthy leader when it is back",
    "partition-leader": "reads that ask nobody, replies of a deposed leader, writes it took alone",
    "partition-bridge": "two majorities that share one node, and what it tells both",
    "partition-ring": "votes of majorities that are all different, elections without end",
    "partition-one-way": "a leader that is heard and does not hear, or the other way round",
    "reset": "acknowledgements of an old connection, lost or repeated batches",
    "orphan": "bytes of an old connection that arrive after those of the new one",
    "delay": "timeouts that are shorter than the network is slow, elections without need",
    "loss": "timeouts that are shorter than a few retransmissions",
    "duplicate": "connections that do not survive packets that come twice",
    "reorder": "connections that do not survive packets that overtake others",
    "rate": "heartbeats that wait behind snapshots and long batches",
    "kill-one": "acknowledged writes that are not on a majority",
    "kill-leader": "acknowledged writes that nobody else has, wrong outcomes",
    "kill-minority": "acknowledged writes that are not on every majority",
    "kill-all": "acknowledged writes that are not on disk",
    "pause-one": "a node that answers from the state it had before the pause",
    "pause-leader": "leases that outlive their leader, leaders that do not know they are deposed",
    "pause-all": "leases and timeouts that go on while all nodes are paused",
    "wipe": "votes and acknowledgements that a node has forgotten",
    "rolling-restart": "requests dropped on the way down, nodes that serve too early",
    "transfer": "wrong outcomes when a leader steps down",
    "transfer-storm": "leaders that are deposed before they have settled",
    "pressure": "stale entries after eviction",
    "disk-slow": "acknowledgements before data is on disk, elections without need",
    "disk-full-one": "writes that hang, or are acknowledged and not there",
    "disk-full-majority": "writes that are refused and done, or acknowledged and not done",
    "clock": "keys that expire early or come back, leases that trust wall clocks",
    "members-join": "new replicas that count before they have the data",
    "members-remove": "removed nodes that still vote or answer from their copy",
    "members-dead": "moves that wait for a node that never comes back",
    "members-heal": "copies that are not replaced, or become fewer by that",
    "members-return": "old copies that serve or vote again",
    "members-replace": "whatever still needs one of the first members",
    "upgrade": "releases that read each other's logs and messages differently",
}
"""The mistakes that each nemesis is good at finding."""
NEVER_INJECTED: Final = "the fault was never injected"
NOT_ALL_JUDGED: Final = "some keys were not judged in time"
NO_VERDICT: Final = "no verdict"
UNSUPPORTED: Final = "-"
"""The cell of a system that does not support a nemesis."""


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one run."""

    seed: int
    verdict: Verdict
    kinds: tuple[str, ...] = ()
    """Kinds of violations for which it is convicted."""
    late: tuple[str, ...] = ()
    """Kinds of violations that do not convict a control: it did not recover in time."""
    why: str = ""
    """Why the run was not judged."""
    operations: int = 0
    """Operations that began while the nemesis acted."""
    availability: float | None = None
    """Share of these that succeeded; ``None``: there were none."""
    report: str = ""
    """Path of its page, relative to the table."""


def result_of(facts: Facts | None, system: str, nemesis: str, seed: int) -> Result:
    """The result of a run. ``facts`` is the content of its ``verdict.json``, if there is one. A run
    in which the nemesis never acted is not valid, but undecided."""
    if facts is None:
        return Result(seed, Verdict.UNDECIDED, why=NO_VERDICT)
    kinds = {violation["kind"] for violation in facts["violations"]}
    late = kinds & LIVENESS if system in CONTROLS else frozenset()
    row = facts["faults"].get(nemesis)
    why = ""
    if facts["undecided_keys"] or not facts["keys_judged"]:
        why = NOT_ALL_JUDGED
    elif row is None:
        why = NEVER_INJECTED
    verdict = Verdict.UNDECIDED if why else Verdict.VALID
    if kinds - late:
        verdict, why = Verdict.INVALID, ""
    return Result(
        seed=seed,
        verdict=verdict,
        kinds=tuple(sorted(kinds - late)),
        late=tuple(sorted(late)),
        why=why,
        operations=0 if row is None else row["operations"],
        availability=None if row is None else row["availability"],
        report=(run_directory(Path(), system, nemesis, seed) / "report.html").as_posix(),
    )


def run_directory(out: Path, system: str, nemesis: str, seed: int) -> Path:
    """The directory of a run of the table in ``out``."""
    return out / system / nemesis / f"seed-{seed}"


@dataclass(frozen=True, slots=True)
class Cell:
    """The runs of one nemesis on one system, one per seed."""

    results: tuple[Result, ...]

    @property
    def verdict(self) -> Verdict:
        """Invalid if any run is, valid if all are, otherwise undecided."""
        verdicts = {result.verdict for result in self.results}
        for verdict in (Verdict.INVALID, Verdict.UNDECIDED):
            if verdict in verdicts:
                return verdict
        return Verdict.VALID

    @property
    def text(self) -> str:
        """The verdicts in words."""
        parts = []
        for verdict, word in ((Verdict.INVALID, "convicted"), (Verdict.UNDECIDED, "not judged")):
            found = [result for result in self.results if result.verdict is verdict]
            if found:
                reasons = {x for result in found for x in (*result.kinds, result.why) if x}
                count = f"{len(found)} of {len(self.results)}"
                parts.append(f"{word} {count}: {', '.join(sorted(reasons))}")
        late = [result for result in self.results if result.late]
        if late:
            kinds = sorted({kind for result in late for kind in result.late})
            parts.append(f"{', '.join(kinds)} {len(late)} of {len(self.results)}")
        if self.verdict is Verdict.VALID:
            parts.insert(0, "valid")
        return "; ".join(parts)

    @property
    def availability(self) -> float | None:
        """Share of the operations of all runs that succeeded under the nemesis."""
        counted = [x for x in self.results if x.availability is not None and x.operations]
        begun = sum(x.operations for x in counted)
        done = sum((x.availability or 0.0) * x.operations for x in counted)
        return round(done / begun, 5) if begun else None


@dataclass(frozen=True, slots=True)
class Table:
    """All cells."""

    seconds: float
    seeds: int
    systems: tuple[str, ...]
    rows: Mapping[str, Mapping[str, Cell | None]]
    """Nemesis -> system -> cell; ``None``: the system does not support the nemesis."""

    @property
    def verdict(self) -> Verdict:
        """The verdict on raftcache. Controls do not count."""
        own = [
            result
            for row in self.rows.values()
            for system, cell in row.items()
            if cell is not None and system not in CONTROLS
            for result in cell.results
        ]
        return Cell(tuple(own)).verdict

    @property
    def caption(self) -> str:
        """The conditions of the runs, and the meaning of the numbers."""
        runs = "one run" if self.seeds == 1 else f"{self.seeds} runs"
        return (
            f"Each nemesis alone, {runs} of {self.seconds:g} s on three nodes, with data on disk."
            " The percentage is the share of operations that succeeded under the nemesis."
            f" {UNSUPPORTED}: the system does not support it."
        )


def markdown(table: Table) -> str:
    """The table in Markdown."""
    heads = ("nemesis", "what it is good at finding", *table.systems)
    lines = [_line(heads), _line(["---"] * len(heads))]
    for nemesis, row in table.rows.items():
        cells = [_markdown_cell(row[system]) for system in table.systems]
        lines.append(_line((nemesis, FINDS[nemesis], *(x.replace("|", "\\|") for x in cells))))
    return "\n".join([table.caption, "", *lines]) + "\n"


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _markdown_cell(cell: Cell | None) -> str:
    if cell is None:
        return UNSUPPORTED
    share = "" if cell.availability is None else f" ({percent(cell.availability)})"
    links = [f" [seed {x.seed}]({x.report})" for x in cell.results if x.report]
    return cell.text + share + "".join(links)
