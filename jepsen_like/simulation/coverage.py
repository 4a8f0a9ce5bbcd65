"""Coverage counters for simulated runs.

A fault that never takes effect tests nothing, so ``sim --coverage`` reports every counter. It also
lists how many runs reached each coverage mark and buggify point.
"""

from collections import Counter
from collections.abc import Sequence
from statistics import median
from typing import Final

from jepsen_like.simulation.marks import all_marks
from jepsen_like.waivers import WAIVERS

SLOW_RECOVERIES: Final = "slow recoveries"
"""Counts the recoveries that took longer than expected, but did not stall."""
OUTAGE_MS: Final = "outage in ms: "
"""With the name of a lasting fault, the time until every kind of request succeeded again."""
STOP_VERDICT: Final = "stop permitted during "
"""With the name of a lasting fault and an answer, how often the cluster gave that answer."""
COUNTERS: Final = (
    "elections",
    "leadership transfers",
    "snapshots installed",
    "snapshots interrupted",
    "log entries read back from the WAL",
    "paged-out entries sent",
    "unapplied log entries paged out",
    "unreadable log entries dropped",
    "WAL history given up",
    "applying paused for the memory reserve",
    "diskless recoveries",
    "disks wiped",
    "forced recoveries",
    "groups that lost a majority",
    "lossy forced recoveries",
    "backups restored",
    "requests permitted by an ACL",
    "ACL decisions checked",
    "permissions revoked",
    "requests after a revocation",
    "restarts with changed settings",
    "mismatched settings rejected",
    "memory reductions",
    "joins started",
    "nodes removed",
    "lost nodes revived",
    "replicas deleted",
    "splits",
    "automatic splits",
    "splits interrupted",
    "corrupt disks detected",
    "apply failures",
    "replica states corrupted",
    "replicas repaired",
    "entries skipped",
    "torn writes truncated",
    "crash-consistency checks",
    "triggered faults",
    "partitions",
    "connections reset",
    "late packets of old connections",
    "replayed peer connections rejected",
    "Raft messages duplicated",
    "evictions",
    "dated writes rejected",
    "plain idempotency keys rejected",
    "follower reads",
    "lease reads",
    "scans",
    "TTL checks",
    "queue elements pushed",
    "list elements pushed",
    "sorted set elements pushed",
    "stream entries pushed",
    "wakeups checked",
    "cached keys invalidated",
    "client cache entries checked",
    "client caches checked while blocked",
    "keyspace notifications checked",
    "backups checked",
    "backed-up keys checked",
    "restored keys checked",
    "commands on shared keys",
    "transfers checked",
    "transfers with a failed condition",
    "generated requests",
    "pipelined units",
    "watch events",
    "watch resyncs",
    "watch streams resumed",
    "blocking reads",
    "common key writes",
    "common key reads",
    "values above 64 KB",
    "writes under a refresh lease",
    "near cache hits",
    "locks acquired",
    "cached calls",
    "unknown outcomes",
    "failed attempts",
    "checked operations",
    "operations",
    "succeeded",
    "successes in long pipelines",
)
"""The counters in the order of the summary. Each fault family also has one, ``fault FAMILY``."""


def marks_reached(runs: Sequence[Counter[str]]) -> list[str]:
    """Return one line per mark with the number of runs that reached it, in ascending order."""
    reached = {name: sum(name in counts for counts in runs) for name in all_marks()}
    return [
        f"  {name:<52} in {count:>4} runs" if count else f"  {name:<52} never"
        for name, count in sorted(reached.items(), key=lambda item: (item[1], item[0]))
    ]


def outages(runs: Sequence[Counter[str]]) -> list[str]:
    """Return one line per lasting fault with the time until service resumed."""
    names = sorted({name for counts in runs for name in counts if name.startswith(OUTAGE_MS)})
    times = {name: [counts[name] / 1000 for counts in runs if name in counts] for name in names}
    return [
        f"  {name.removeprefix(OUTAGE_MS):<12} full service after {median(seconds):4.1f} s"
        f" (median of {len(seconds)}), at most {max(seconds):4.1f} s"
        for name, seconds in times.items()
    ]


def stop_verdicts(runs: Sequence[Counter[str]]) -> list[str]:
    """Return one line per lasting fault with the answers to whether a node can be stopped."""
    answers: dict[str, list[str]] = {}
    for name, count in sorted(sum(runs, Counter[str]()).items()):
        if name.startswith(STOP_VERDICT):
            fault, _, answer = name.removeprefix(STOP_VERDICT).partition(": ")
            answers.setdefault(fault, []).append(f"{answer} {count}")
    return [f"  {fault:<12} stop permitted: {', '.join(each)}" for fault, each in answers.items()]


def summary(runs: list[Counter[str]]) -> list[str]:
    """Return one line per counter with its total and the number of runs in which it was nonzero."""
    total: Counter[str] = Counter()
    reached: Counter[str] = Counter()
    for counts in runs:
        total.update(counts)
        reached.update(name for name, value in counts.items() if value)
    if not runs:
        return []
    success_rate = 100.0 * total["succeeded"] / max(1, total["operations"])
    names = [*COUNTERS, *sorted(name for name in total if name.startswith("fault "))]
    names += [f"waived: {name}" for name in WAIVERS]
    lines = [f"  {name:<44} {total[name]:>9} in {reached[name]} runs" for name in names]
    return [*lines, f"  {'success rate':<44} {success_rate:>8.1f}%"]
