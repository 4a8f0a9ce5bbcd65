"""The results of a run: the contents of ``verdict.json`` and the other report files."""

import json
import math
import signal
import statistics
import textwrap
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.clients.measurements import Measurements, RequestStats
from jepsen_like.live.system import FaultKind, System
from jepsen_like.live.systems.existing import ExistingCluster
from jepsen_like.live.verdict import checks, html_report, saturation
from jepsen_like.live.verdict.outcome import InjectedFault, ProgramExit, RunOutcome, RunPlan

RunSummary = dict[str, Any]
"""The contents of ``verdict.json``."""
MAX_LISTED_FAULTS: Final = 20
"""Number of most recent faults that are listed when the ``--command`` program fails."""
MAX_LISTED_VIOLATIONS: Final = 3
MAX_STALLED_SHARE: Final = 0.1
MAX_WORKER_UTILIZATION: Final = 0.5
"""Above this, requests typically wait longer for their worker than for the cluster."""
ELECTION_S: Final = 1.0
"""A new leader within this time after a fault has ended is still attributed to it."""
TimeSpan = tuple[float, float]
"""Start and end times, in seconds since the start of the run."""


def summarize(
    name: str, system: System, plan: RunPlan, outcome: RunOutcome, started: float
) -> RunSummary:
    """Return the contents of ``verdict.json``. ``started`` is a Unix time."""
    measurements = outcome.measurements
    checker = outcome.checker
    load = outcome.load_s
    requests = measurements.total
    existing = _describe_existing(system) if isinstance(system, ExistingCluster) else None
    quorum_spans = [] if existing else _subtract_spans([load], outcome.no_quorum_spans)
    no_quorum_s = sum(end - start for start, end in outcome.no_quorum_spans)
    episodes = recovery_times(measurements, outcome.faults, load) if requests.due else []
    found = [episode["recovery_s"] for episode in episodes]
    checked = checks.summarize(system, plan, outcome)
    reason = missing = _missing_evidence(plan, outcome, checked)
    if outcome.undecided:
        reason = f"the check of {len(outcome.undecided)} keys did not finish"
    return {
        "verdict": "invalid" if outcome.violations else "undecided" if reason else "valid",
        "violations": [
            {"at_s": round(x.at_s, 3), "kind": x.kind, "description": x.description}
            for x in outcome.violations
        ],
        "checks": checked,
        "undecided_reason": reason,
        "missing_evidence": missing,
        "undecided_keys": outcome.undecided,
        "system": name,
        "existing_cluster": existing,
        "nodes": None if existing else len(system.nodes),
        "durable": None if existing else plan.durable,
        "seed": plan.seed,
        "seconds": plan.seconds,
        "rate": plan.rate,
        "duty_cycle": plan.duty_cycle,
        "concurrency": plan.concurrency,
        "workloads": plan.workloads,
        "started": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(started)),
        "stopped_early": not outcome.completed,
        "program": None if outcome.program is None else asdict(outcome.program),
        "load_s": round(load[1], 3),
        "operations": measurements.by_op.total(),
        "by_operation": dict(sorted(measurements.by_op.items())),
        "near_cache_hits": getattr(system, "near_cache_hits", 0),
        "feature_checks": outcome.feature_checks,
        "resource_usage": _usage_verdict(outcome),
        "requests_due": requests.due,
        "failed": requests.failed,
        "unsent": requests.unsent,
        "overload": _overload(plan, outcome),
        "availability": requests.availability,
        "availability_with_majority": measurements.during(quorum_spans).availability,
        "without_majority_s": None if existing else round(no_quorum_s, 3),
        "latency_ms": _quantiles(requests),
        "wait_ms": _quantiles(measurements.waits),
        "recovery_s": {
            "median": round(statistics.median(found), 3) if found else None,
            "max": round(max(found), 3) if found else None,
        },
        "episodes": episodes,
        "fault_log": [describe_fault(fault, outcome, episodes) for fault in outcome.faults],
        "faults": family_statistics(measurements, outcome.faults, outcome.no_quorum_spans),
        "skipped_faults": dict(sorted(outcome.skipped.items())),
        "skipped_eviction": plan.evict and FaultKind.PRESSURE not in system.faults,
        "cpu_s": {name: round(seconds, 1) for name, seconds in outcome.cpu_s.items()},
        "keys_checked": checker.keys,
        "operations_checked": checker.operations,
        "checker_cpu_s": round(checker.seconds, 1),
        "checker_slowest_key_s": round(checker.slowest_s, 3),
        "storage_full": {
            "attempts": measurements.full_attempts,
            "operations": measurements.full_by_op.total(),
            "by_operation": dict(sorted(measurements.full_by_op.items())),
        },
        "failed_attempts": dict(measurements.reasons.most_common(20)),
    }


def verdict(run_summary: RunSummary) -> Verdict:
    return Verdict[run_summary["verdict"].upper()]


def _missing_evidence(plan: RunPlan, outcome: RunOutcome, checked: list[RunSummary]) -> str | None:
    """Return why the run is undecided even if its history is linearizable."""
    if (outcome.skipped or outcome.faults) and not any(x.is_evidence for x in outcome.faults):
        problem = "every fault was cut short" if outcome.faults else "no fault was injected"
        return f"{problem}; let the run or its --command last longer"
    if outcome.unread_keys:
        return f"{outcome.unread_keys} keys could not be read at the end, so writes may be lost"
    if outcome.program is not None and not plan.workloads:
        return "the program failed, and no workload ran" if outcome.program.failed else None
    if not (outcome.measurements.acknowledged_writes or any(outcome.feature_checks.values())):
        return "no write succeeded, so nothing was checked"
    # Well-formed replies and live nodes are no evidence about the data.
    workloads = (x for x in checked if x["name"] not in checks.GENERAL)
    if all(x["result"] == checks.TOO_FEW for x in workloads):
        return "every workload had too few cases; raise --seconds or --rate"
    return None


def _describe_existing(cluster: ExistingCluster) -> RunSummary:
    return {
        "urls": cluster.nodes,
        "prefix": cluster.prefix,
        "losses_checked": cluster.protected,
        "cleanup": cluster.describe_cleanup(),
    }


def _quantiles(requests: RequestStats) -> dict[str, float | None]:
    return {
        label: _significant(requests.latency_ms(quantile))
        for label, quantile in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
    }


def _overload(plan: RunPlan, outcome: RunOutcome) -> str | None:
    """Return how the machine or the clients distorted the figures, if they did."""
    if warning := saturation.warning(outcome.saturated_s, outcome.load_s[1]):
        return warning
    if plan.rate and outcome.stalled_s > MAX_STALLED_SHARE * outcome.load_s[1]:
        return f"the harness itself was delayed for {outcome.stalled_s:.1f} s; lower --rate"
    typical_ms = outcome.measurements.total.latency_ms(0.5)
    if plan.rate * typical_ms / 1000 > MAX_WORKER_UTILIZATION * plan.concurrency:
        return (
            f"{plan.concurrency} clients are too few at {typical_ms:.1f} ms per request; lower"
            " --rate or raise --concurrency"
        )
    return None


def _usage_verdict(outcome: RunOutcome) -> str | None:
    """Return whether the nodes' resource usage leveled off, or None if it was not sampled."""
    if outcome.usage is None:
        return None
    if any(trend.grows for trend in outcome.usage.trends()):
        return "keeps growing"
    if not outcome.usage.is_fully_checked():
        return "not fully checked, because the run was too short"
    return "leveled off"


def describe_fault(
    fault: InjectedFault, outcome: RunOutcome, episodes: list[RunSummary]
) -> RunSummary:
    """Return a fault with its effects. Faults that overlap share them."""
    start, end = fault.span
    before = next((nodes for at, nodes in reversed(outcome.leaders) if at <= start), frozenset())
    changes = [x for x in outcome.leaders if before and start < x[0] <= end + ELECTION_S]
    # Groups fail over one by one, so prefer the change in which a node loses its last group.
    change = min(changes, key=lambda x: before <= x[1], default=None)
    recoveries = (
        x["recovery_s"] for x in episodes if x["start_s"] <= round(start, 2) <= x["end_s"]
    )
    return {
        "family": fault.family,
        "target": fault.description,
        "start_s": round(start, 2),
        "seconds": round(end - start, 2),
        "leaders": sorted(before),
        "new_leaders": sorted(change[1]) if change else [],
        "failover_s": round(change[0] - start, 2) if change else None,
        "availability": outcome.measurements.during([fault.span]).availability,
        "recovery_s": next(recoveries, None),
    }


def family_statistics(
    measurements: Measurements, faults: list[InjectedFault], no_quorum_spans: list[TimeSpan]
) -> RunSummary:
    """Return the count, duration and availability (success rate) for each fault family."""
    rows: RunSummary = {}
    for family in sorted({fault.family for fault in faults}):
        spans = [fault.span for fault in faults if fault.family == family]
        requests = measurements.during(spans)
        with_quorum = measurements.during(_subtract_spans(spans, no_quorum_spans))
        rows[family] = {
            "times": len(spans),
            "seconds": round(sum(end - start for start, end in spans), 2),
            "requests_due": requests.due,
            "availability": requests.availability,
            "availability_with_majority": with_quorum.availability,
        }
    return rows


def recovery_times(
    measurements: Measurements, faults: list[InjectedFault], load: TimeSpan
) -> list[RunSummary]:
    """Return the recovery time after each episode that left at least 1 s to observe it."""
    spans = merge_spans([fault.span for fault in faults])
    starts = [start for start, _ in [*spans, (load[1], load[1])][1:]]
    return [
        {
            "faults": sorted({x.family for x in faults if start <= x.start_s <= end}),
            "start_s": round(start, 2),
            "end_s": round(end, 2),
            "recovery_s": round(measurements.recovery_time(end, until), 3),
        }
        for (start, end), until in zip(spans, starts, strict=True)
        if until - end >= 1.0
    ]


def merge_spans(spans: list[TimeSpan]) -> list[TimeSpan]:
    found: list[TimeSpan] = []
    for start, end in sorted(spans):
        if found and start <= found[-1][1]:
            found[-1] = (found[-1][0], max(found[-1][1], end))
        else:
            found.append((start, end))
    return found


def _subtract_spans(spans: list[TimeSpan], excluded: list[TimeSpan]) -> list[TimeSpan]:
    remaining = spans
    for gap_start, gap_end in excluded:
        cut: list[TimeSpan] = []
        for start, end in remaining:
            if gap_end <= start or gap_start >= end:
                cut.append((start, end))
                continue
            if start < gap_start:
                cut.append((start, gap_start))
            if gap_end < end:
                cut.append((gap_end, end))
        remaining = cut
    return remaining


def _significant(value: float) -> float | None:
    """Round to the two digits that the latency histogram resolves."""
    return None if math.isnan(value) else float(f"{value:.2g}")


def write(directory: Path, run_summary: RunSummary, outcome: RunOutcome) -> None:
    """Write all report files except the history, which the checker has already written."""
    text = json.dumps(run_summary, indent=2, default=list)
    (directory / "verdict.json").write_text(text + "\n", encoding="utf-8")
    trace = "".join(f"{at:10.3f} s  {text}\n" for at, text in outcome.trace)
    (directory / "trace.txt").write_text(trace, encoding="utf-8")
    page = html_report.render_report(run_summary, _explain_verdict(run_summary), outcome, directory)
    (directory / "report.html").write_text(page, encoding="utf-8")


def describe_program_exit(
    program: ProgramExit, faults: Sequence[InjectedFault], origin: float
) -> list[str]:
    """Describe the exit and, for a failure, the faults. ``origin`` is the run's Unix start time."""

    def format_time(at_s: float) -> str:
        return time.strftime("%H:%M:%S", time.localtime(origin + at_s)) + f" ({at_s:.1f} s)"

    ending = f"exited with status {program.status}"
    if program.stopped_by is not None:
        ending = f"was stopped and {ending}" if program.failed else "was stopped"
    past = [fault for fault in faults if fault.start_s <= program.at_s]
    suffix = f", after {len(past)} faults" if past else ""
    if program.stopped_by is signal.SIGTERM:
        suffix += "; raise --seconds to let it finish"
    lines = [f"{program.command!r} {ending} at {format_time(program.at_s)}{suffix}"]
    if not program.failed:
        return lines
    for fault in past[-MAX_LISTED_FAULTS:]:
        still_active = fault.end_s is None or fault.end_s > program.at_s
        end = "program exit" if still_active or fault.end_s is None else format_time(fault.end_s)
        lines.append(
            f"  {format_time(fault.start_s)} to {end}: {fault.family}: {fault.description}"
        )
    return lines


def format_percent(ratio: float | None) -> str:
    return "-" if ratio is None else f"{ratio:.3%}"


def format_summary(run_summary: RunSummary) -> str:
    """Return a few lines with the simplest violations, the verdict and the main figures."""
    violations = sorted(
        run_summary["violations"], key=lambda x: html_report.obscurity(x["description"])
    )
    lines = [f"{x['kind'].upper()}: {x['description']}" for x in violations[:MAX_LISTED_VIOLATIONS]]
    lines.append(f"{run_summary['verdict']}: {_explain_verdict(run_summary)}")
    faults = (f"{x['times']} {name}" for name, x in run_summary["faults"].items())
    lists = {"faults": ", ".join(faults), **html_report.gaps(run_summary)}
    lines += (_wrap(f"{label}: {text}") for label, text in lists.items() if text)
    if due := run_summary["requests_due"]:
        lines.append(
            f"availability: {format_percent(run_summary['availability'])} of {due:,} requests;"
            f" {run_summary['failed']:,} failed, {run_summary['unsent']:,} never sent"
        )
        if latencies := html_report.format_quantiles(run_summary["latency_ms"]):
            lines.append(f"latency of successes: {latencies}")
            waits = html_report.format_quantiles(run_summary["wait_ms"])
            lines.append(f"wait for a free client: {waits}")
        if overload := run_summary["overload"]:
            lines.append(
                _wrap(f"warning: these figures may understate the cluster, because {overload}")
            )
    elif not run_summary["rate"]:
        lines.append("availability and latency: not measured with --rate 0")
    if usage := run_summary["resource_usage"]:
        lines.append(f"resource usage: {usage}")
    if existing := run_summary["existing_cluster"]:
        if run_summary["failed"] and (errors := run_summary["failed_attempts"]):
            lines.append(f"most frequent error: {next(iter(errors))}")
        lines.append(f"cleanup: {existing['cleanup']}")
    return "\n".join(lines)


def _wrap(line: str) -> str:
    return textwrap.fill(line, 79, subsequent_indent="  ", break_on_hyphens=False)


def _explain_verdict(run_summary: RunSummary) -> str:
    if count := len(run_summary["violations"]):
        return f"the report lists {count} violation{'s' * (count > 1)}"
    if reason := run_summary["undecided_reason"]:
        return str(reason)
    if not run_summary["workloads"]:
        return "the program did not fail; the harness itself checked no reads or writes"
    operations = run_summary["operations"]
    existing = run_summary["existing_cluster"]
    if existing and not existing["losses_checked"]:
        return (
            f"no outdated value in {operations:,} operations, but losses were not checked, because"
            " the keys are not known to be protected from eviction"
        )
    if not operations:
        return "the cluster showed no violation"
    return f"no lost write, stale read or other violation in {operations:,} operations"


def format_details(run_summary: RunSummary) -> str:
    lines = [
        f"{violation['kind'].upper()} at {violation['at_s']:.2f} s: {violation['description']}"
        for violation in run_summary["violations"]
    ]
    if undecided := run_summary["undecided_keys"]:
        lines.append(f"keys whose check did not finish: {', '.join(undecided[:20])}")
    if checks := run_summary["feature_checks"]:
        counts = ", ".join(f"{name} {count}" for name, count in checks.items())
        lines.append(f"items checked by feature workloads: {counts}")
    lines.append(f"key histories checked: {run_summary['keys_checked']}")
    if (with_quorum := run_summary["availability_with_majority"]) is not None:
        lines.append(
            f"availability while every group had a quorum: {format_percent(with_quorum)}"
            f" ({run_summary['without_majority_s']:.1f} s without quorum)"
        )
    if episodes := run_summary["episodes"]:
        recovery = run_summary["recovery_s"]
        lines.append(
            f"recovery time ({len(episodes)} fault episodes): median {recovery['median']} s,"
            f" max {recovery['max']} s"
        )
    if hits := run_summary["near_cache_hits"]:
        lines.append(f"reads from a near cache: {hits}")
    full = run_summary["storage_full"]
    if full["attempts"]:
        lines.append(
            f"rejected because of full disks: {full['operations']} operations ({full['attempts']}"
            " attempts)"
        )
    for family, row in run_summary["faults"].items():
        lines.append(
            f"  {family:<18} {row['times']:>3} times {row['seconds']:>7.1f} s  availability"
            f" {format_percent(row['availability'])}, with quorum"
            f" {format_percent(row['availability_with_majority'])}"
        )
    return "\n".join(lines)
