"""Generation of ``report.html``, a self-contained page with a run's summary and charts."""

from __future__ import annotations

import html
import json
import math
from typing import Any, Final

from jepsen_like.live.verdict.outcome import RunOutcome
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
MAX_TIMELINES: Final = 8
"""Maximum number of invalid keys shown as timelines."""
REPORT_STYLE: Final = """
h1 { font-size: 1.5em } h2 { font-size: 1.15em; margin-bottom: 0 }
.verdict { display: inline-block; padding: .2em .7em; border-radius: .3em; color: #fff }
.verdict.valid { background: #23705a } .verdict.invalid { background: #c0392b }
.verdict.undecided { background: #b07a10 }
pre { white-space: pre-wrap; background: #f6f7f9; padding: .6em .8em }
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


def render_report(
    run_summary: dict[str, Any], summary: str, details: str, outcome: RunOutcome
) -> str:
    """Render the report. ``summary`` is the text that is printed to the terminal."""
    verdict = run_summary["verdict"]
    subject = f"{run_summary['system']}, {run_summary['nodes']} nodes, seed {run_summary['seed']}"
    label = VERDICT_LABELS[verdict]
    if existing := run_summary["existing_cluster"]:
        subject = ", ".join(existing["urls"])
        label += "" if existing["losses_checked"] else ", losses not checked"
    title = html.escape(f"Fault test: {subject}")
    reports = [key.report for key in outcome.checker.invalid if key.report is not None]
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'>",
        f"<title>{title}: {label}</title>",
        f"<style>{timeline.STYLE}{STYLE}{REPORT_STYLE}</style>",
        f"<h1><b class='verdict {verdict}'>{label}</b> {title}</h1>",
        f"<pre>{html.escape(summary)}</pre>",
        *(_render_charts(outcome) if run_summary["requests_due"] else ()),
        *(timeline.render_section(report) for report in reports[:MAX_TIMELINES]),
        f"<h2>Details</h2><pre>{html.escape(details)}</pre>",
        "<h2>verdict.json</h2>"
        f"<pre>{html.escape(json.dumps(run_summary, indent=2, default=list))}</pre>",
    ]
    return "\n".join(parts) + "</html>\n"


def _render_charts(outcome: RunOutcome) -> list[str]:
    seconds = outcome.measurements.seconds[: max(1, int(outcome.load_s[1]))]
    spans, length = fault_spans(outcome), max(1.0, float(len(seconds)))
    shares = [100 * x.ok / (x.ok + x.failed or math.nan) for x in seconds]
    availability = [Curve("bad", [100 - x for x in shares], bars=True), Curve("c0", shares)]
    latencies = [
        Curve(style, [x.latency_ms(quantile) for x in seconds])
        for style, quantile in (("c2", 1.0), ("c1", 0.99), ("c0", 0.5))
    ]
    kinds = {span.kind for span in spans}
    return [
        "<h2>Availability</h2>",
        _legend(("c0", "requests that succeeded"), ("bad", "failed, unknown or not sent in time")),
        render_chart("", availability, spans, length, height=CHART_HEIGHT, unit="%"),
        "<h2>Latency</h2>",
        _legend(("c0", "p50"), ("c1", "p99"), ("c2", "max")),
        render_chart(
            "", latencies, spans, length, height=CHART_HEIGHT, logarithmic=True, unit=" ms"
        ),
        _legend(*(item for item in SPAN_LABELS.items() if item[0] in kinds), fill=True),
    ]


def _legend(*styles: tuple[str, str], fill: bool = False) -> str:
    """Render a legend from (CSS class, label) pairs, with rectangles if ``fill`` is true."""
    if fill:
        mark = "<svg width='14' height='9'><rect class='{}' width='14' height='9'/></svg> {}"
        return "<p>" + " &nbsp; ".join(mark.format(*style) for style in styles) + "</p>"
    marks = "".join(f"<i class='{style}'></i>{name}" for style, name in styles)
    return f"<p class='key'>{marks}</p>"
