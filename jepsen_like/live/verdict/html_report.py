"""Generation of ``report.html``, a self-contained page that explains a run's verdict."""

import math
import re
from collections.abc import Iterable, Sequence
from html import escape
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from jepsen_like.live.verdict.checks import TOO_FEW
from jepsen_like.live.verdict.outcome import RunOutcome, Violation
from jepsen_like.report import timeline
from jepsen_like.report.charts import STYLE, ChartSpan, Curve, render_chart

FAULT_CATEGORIES: Final = {
    "partition": "network",
    "reset": "network",
    "orphan": "network",
    "delay": "network",
    "loss": "network",
    "rate": "network",
    "kill": "process",
    "pause": "process",
    "wipe": "process",
    "lag": "process",
    "rolling": "process",
    "members": "process",
    "upgrade": "process",
    "transfer": "leader",
}
"""The category that determines a fault's color in charts, by the prefix of its family."""
SPAN_LABELS: Final = {
    "network": "network fault",
    "process": "process fault",
    "leader": "leadership transfer",
    "other": "memory, disk or clock fault",
    "minority": "a group has no quorum",
}
CHART_HEIGHT: Final = 130
VERDICT_LABELS: Final = {"valid": "valid", "invalid": "violation", "undecided": "undecided"}
MAX_OPEN_VIOLATIONS: Final = 3
MAX_OPEN_FAULTS: Final = 30
RAW_DATA: Final = {
    "verdict.json": "all results, for scripts",
    "history.jsonl": "every operation",
    "trace.txt": "faults, leaders and violations in order",
    "schedule.jsonl": "the faults, which --schedule repeats",
    "nodes/": "the logs and data of the nodes",
}
REPORT_STYLE: Final = """
.verdict { display: inline-block; padding: .2em .7em; border-radius: .3em; color: #fff }
.verdict.valid { background: #23705a } .verdict.invalid { background: #c0392b }
.verdict.undecided { background: #b07a10 }
.warning { background: #b07a1026; border-left: 3px solid #b07a10; padding: .5em 1em }
.result { color: #8a5d05; font-weight: 600 } .passed { color: #23705a } .failed { color: #c0392b }
.wide { overflow-x: auto } .wide svg { min-width: 900px }
.key span { margin-right: 1em; white-space: nowrap } .key .line { stroke-width: 9 }
.bars { shape-rendering: crispEdges }
.succeeded { fill: #7cc0a4 } .unsent { fill: #b9bfca } .leads { fill: #23705a }
@media (prefers-color-scheme: dark) {
  .result { color: #e6b455 } .passed { color: #4cc795 } .failed { color: #f58080 }
  svg.chart { background: #1a202b; border-color: #2d3646 } svg.chart text { fill: #c3cbd9 }
  .grid { stroke: #2d3646 } .c0 { stroke: #4cc795 } .minority { fill: #777 }
  .succeeded { fill: #2d6e58 } .unsent { fill: #7c8698 } .leads { fill: #4cc795 }
}
"""


def fault_category(family: str) -> str:
    return FAULT_CATEGORIES.get(family.split("-", 1)[0], "other")


def fault_spans(outcome: RunOutcome) -> list[ChartSpan]:
    """Return the intervals to highlight: the faults and the periods without a quorum."""
    found = [
        ChartSpan(
            *fault.span,
            fault_category(fault.family),
            fault.family,
            f"{fault.family}: {fault.description}, from {fault.start_s:.2f} s",
        )
        for fault in outcome.faults
    ]
    return found + [
        ChartSpan(start, end, "minority", "no quorum", f"no quorum, from {start:.2f} s")
        for start, end in outcome.no_quorum_spans
    ]


def obscurity(description: str) -> tuple[bool, int]:
    """Return a sort key that puts the violations first that are easiest to understand."""
    return not description.startswith(("lost write on", "stale read on")), len(description)


def gaps(run_summary: dict[str, Any]) -> dict[str, str]:
    """Return what the run should have tested but did not, as lists by label."""
    found = {
        "skipped faults": [
            f"{count} {name}" if name in run_summary["faults"] else name
            for name, count in run_summary["skipped_faults"].items()
        ],
        "skipped": ["--evict, because this cluster does not support the pressure fault"]
        * run_summary["skipped_eviction"],
        TOO_FEW: [x["name"] for x in run_summary["checks"] if x["result"] == TOO_FEW],
    }
    return {label: ", ".join(items) for label, items in found.items() if items}


def format_quantiles(quantiles: dict[str, float | None]) -> str:
    return ", ".join(f"{name} {ms:,g} ms" for name, ms in quantiles.items() if ms)


def render_report(
    run_summary: dict[str, Any], reason: str, outcome: RunOutcome, directory: Path
) -> str:
    """Render the report for ``directory``. ``reason`` explains the verdict."""
    verdict = run_summary["verdict"]
    subject = f"{run_summary['system']}, {run_summary['nodes']} nodes, seed {run_summary['seed']}"
    label = VERDICT_LABELS[verdict]
    if existing := run_summary["existing_cluster"]:
        subject = ", ".join(existing["urls"])
        label += "" if existing["losses_checked"] else ", losses not checked"
    title = escape(f"Fault test: {subject}")
    parts = [
        timeline.HEAD,
        f"<title>{title}: {label}</title>",
        f"<style>{timeline.STYLE}{STYLE}{REPORT_STYLE}</style>",
        f"<h1><b class='verdict {verdict}'>{label}</b> {title}</h1>",
        f"<p><b>{escape(reason[0].upper() + reason[1:])}.</b> {_overview(run_summary)}</p>",
        *(
            f"<p class='warning'><b>{label.capitalize()}:</b> {escape(text)}</p>"
            for label, text in gaps(run_summary).items()
        ),
    ]
    if overload := run_summary["overload"]:
        parts.append(
            "<p class='warning'><b>Availability and times are distorted</b>, because"
            f" {escape(overload)}. Overload does not explain a lost write or a stale read.</p>"
        )
    parts += [
        *_render_timeline(outcome),
        *_render_violations(outcome, directory),
        *_render_faults(run_summary["fault_log"]),
        *_render_checks(run_summary["checks"]),
        *(_render_latency(outcome) if outcome.measurements.total.ok else ()),
        *_render_details(run_summary),
        "<h2>Raw data</h2><ul>",
        *(
            f"<li>{_link(x)}: {text}</li>"
            for x, text in RAW_DATA.items()
            if (directory / x).exists()
        ),
    ]
    return "\n".join(parts) + "</ul></html>\n"


def _overview(run_summary: dict[str, Any]) -> str:
    ending = "was stopped after" if run_summary["stopped_early"] else "lasted"
    text = f"The run {ending} {run_summary['load_s']:,.0f} s."
    if due := run_summary["requests_due"]:
        text += (
            f" Of {due:,} requests, {_percent(run_summary['availability'])} succeeded and"
            f" {run_summary['failed']:,} failed."
        )
    if unsent := run_summary["unsent"]:
        text += f" The harness never sent {unsent:,}, because its clients were still waiting."
    if due and run_summary["operations"] > due:
        text += " There are more operations than requests because of batches and the final reads."
    return text


def _render_violations(outcome: RunOutcome, directory: Path) -> list[str]:
    """Show the simplest violation of a few checks, and collapse the others."""
    if not outcome.violations:
        return []
    shown: dict[str, str] = {}
    others = []
    for x in sorted(outcome.violations, key=lambda x: obscurity(x.description)):
        text = x.description if x.kind == "not linearizable" else f"{x.kind}: {x.description}"
        section = timeline.render_violation(text, x.evidence, _context(x, outcome, directory))
        if x.check in shown or len(shown) == MAX_OPEN_VIOLATIONS:
            others.append(section)
        else:
            shown[x.check] = section
    return [
        "<h2>Violations</h2>",
        timeline.LEGEND if any(x.evidence for x in outcome.violations) else "",
        *shown.values(),
        _collapsed(f"{len(others)} more", "\n".join(others)) if others else "",
    ]


def _context(violation: Violation, outcome: RunOutcome, directory: Path) -> str:
    """Return the time of a violation, the faults at that time, and the logs of its nodes."""
    at_s = violation.at_s
    verb = "Detected"
    if violation.evidence:
        culprit = violation.evidence[0][0]
        at_s = (culprit.end or culprit.start) / 1e9
        verb = "Occurred"
    text = f"Check: {violation.check}. {verb} at {at_s:.1f} s"
    if past := [x for x in outcome.faults if x.start_s <= at_s]:
        active = [x for x in past if x.end_s is None or at_s <= x.end_s]
        names = " and ".join(f"{x.family} {x.description}" for x in active or past[-1:])
        text += f", {'during' if active else 'after'} {names}"
    words = re.findall(r"\w+", violation.description)
    logs = [x.name for x in sorted(directory.glob("nodes/*.log")) if x.stem in words]
    return f"{escape(text)}." + "".join(f" See {_link(f'nodes/{log}')}." for log in logs)


def _render_faults(faults: list[dict[str, Any]]) -> list[str]:
    if not faults:
        return ["<h2>Faults</h2><p>The harness injected no fault.</p>"]
    header = ["Start", "Fault", "Target", "Duration", "Leader", "New leader", "Failover time"]
    rows = [
        (
            _seconds(x["start_s"]),
            escape(x["family"]),
            escape(x["target"]),
            _seconds(x["seconds"]),
            escape(", ".join(x["leaders"])) or "unknown",
            escape(", ".join(x["new_leaders"])) or ("no change" if x["leaders"] else "unknown"),
            _seconds(x["failover_s"]),
            _percent(x["availability"]),
            _seconds(x["recovery_s"]),
        )
        for x in faults
    ]
    table = _table([*header, "Availability", "Recovery time"], rows)
    return [
        "<h2>Faults</h2>",
        _collapsed(f"{len(rows)} faults", table) if len(rows) > MAX_OPEN_FAULTS else table,
        "<p class='note'>Failover time runs from the start of a fault until the harness saw the new"
        " leader. Recovery time runs from its end until no request failed or was slow. Faults that"
        " overlap share their effects. Clients keep trying isolated nodes, which lowers"
        " availability. A partition drops packets (stall) or resets connections (refuse)."
        " Each Raft group has its own leader, so several nodes can lead at a time.</p>",
    ]


def _render_checks(checks: list[dict[str, str]]) -> list[str]:
    rows = (
        (
            *(escape(x[column]) for column in ("name", "guarantee", "extent")),
            f"<span class='result {x['result']}'>{x['result']}</span>",
        )
        for x in checks
    )
    return ["<h2>What was checked</h2>", _table(("Check", "Guarantee", "Extent", "Result"), rows)]


def _render_details(run_summary: dict[str, Any]) -> list[str]:
    full = run_summary["storage_full"]
    with_quorum = run_summary["availability_with_majority"]
    details = {
        "Started": run_summary["started"],
        "Storage": {True: "durable", False: "in memory"}.get(run_summary["durable"]),
        "Latency of successes": format_quantiles(run_summary["latency_ms"]),
        "Wait for a free client": format_quantiles(run_summary["wait_ms"]),
        "Availability while every group had a quorum": with_quorum is not None
        and _percent(with_quorum),
        "Most frequent error": next(iter(run_summary["failed_attempts"]), None),
        "Rejected because of full disks": full["attempts"] and f"{full['operations']} operations",
        "Reads from a near cache": run_summary["near_cache_hits"],
        "Keys whose check did not finish": ", ".join(run_summary["undecided_keys"][:20]),
        "Resource usage": run_summary["resource_usage"],
        "Cleanup": (run_summary["existing_cluster"] or {}).get("cleanup"),
    }
    items = (f"<li>{name}: {escape(str(value))}</li>" for name, value in details.items() if value)
    return ["<h2>Details</h2><ul>", *items, "</ul>"]


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    body = "\n".join(f"<tr><td>{'</td><td>'.join(row)}</td></tr>" for row in rows)
    return _wide(f"<table><tr><th>{'</th><th>'.join(header)}</th></tr>{body}</table>")


def _wide(content: str) -> str:
    return f"<div class='wide'>{content}</div>"


def _collapsed(label: str, content: str) -> str:
    return f"<details><summary>{label}</summary>{content}</details>"


def _link(path: str) -> str:
    return f"<a href='{path}'>{path}</a>"


def _seconds(value: float | None) -> str:
    return "&ndash;" if value is None else f"{value:.1f}&nbsp;s"


def _percent(ratio: float | None) -> str:
    """Round down, so that 100% means that no request failed."""
    return "&ndash;" if ratio is None else f"{math.floor(ratio * 1000) / 10:g}%"


def _render_timeline(outcome: RunOutcome) -> list[str]:
    spans = fault_spans(outcome)
    length = max(1.0, outcome.load_s[1])
    seconds = outcome.measurements.seconds[: int(length)]
    bars = [  # each covers the lower part of the previous one
        Curve("unsent", [100 * bool(x.unsent) for x in seconds], bars=True),
        Curve("bad", [100 * (x.ok + x.failed) / x.due if x.failed else 0 for x in seconds], True),
        Curve("succeeded", [100 * (x.availability or 0) for x in seconds], bars=True),
    ]
    chart = render_chart(
        "",
        bars,
        spans,
        length,
        height=CHART_HEIGHT if seconds else 0,
        unit="%",
        rows=_leader_rows(outcome, length),
    )
    labels = {kind: SPAN_LABELS[kind] for kind in sorted({span.kind for span in spans})}
    if seconds:
        labels |= {"succeeded": "requests that succeeded", "bad": "failed", "unsent": "never sent"}
    return ["<h2>Faults, leaders and availability</h2>", _wide(chart), _legend(labels)]


def _leader_rows(outcome: RunOutcome, length: float) -> dict[str, list[ChartSpan]]:
    """Return the intervals in which each node was the last known leader of some group."""
    changes = [*(x for x in outcome.leaders if x[0] < length), (length, frozenset[str]())]
    rows: dict[str, list[ChartSpan]] = {}
    for (start, nodes), (end, _) in pairwise(changes):
        for node in nodes:
            row = rows.setdefault(node, [])
            since = row.pop().start_s if row and row[-1].end_s == start else start
            row.append(ChartSpan(since, end, "leads", "", ""))
    return {f"{x} leads": rows[x] for x in sorted(rows, key=lambda name: (len(name), name))}


def _render_latency(outcome: RunOutcome) -> list[str]:
    length = max(1.0, outcome.load_s[1])
    seconds = outcome.measurements.seconds[: int(length)]
    curves = [
        Curve(style, [x.latency_ms(quantile) for x in seconds])
        for style, quantile in (("c2", 1.0), ("c1", 0.99), ("c0", 0.5))
    ]
    chart = render_chart(
        "", curves, fault_spans(outcome), length, height=CHART_HEIGHT, logarithmic=True, unit=" ms"
    )
    labels = {"line c0": "p50", "line c1": "p99", "line c2": "max"}
    return ["<h2>Latency of successes</h2>", _wide(chart), _legend(labels)]


def _legend(labels: dict[str, str]) -> str:
    """Render a legend from labels by CSS class."""
    mark = (
        "<span><svg width='14' height='9'><rect class='{}' width='14' height='9'/></svg> {}</span>"
    )
    return f"<p class='key'>{' '.join(mark.format(*item) for item in labels.items())}</p>"
