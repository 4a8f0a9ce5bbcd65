"""Generation of ``report.html``, a self-contained page with a run's summary and charts."""

from __future__ import annotations

import html
import json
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
VERDICT_LABELS: Final = {"valid": "valid", "invalid": "violation", "undecided": "undecided"}
MAX_TIMELINES: Final = 8
"""Maximum number of invalid keys shown as timelines."""
REPORT_STYLE: Final = """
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


def render_report(run_summary: dict[str, Any], summary: str, outcome: RunOutcome) -> str:
    """Render the report. ``summary`` is the text that is printed to the terminal."""
    verdict = run_summary["verdict"]
    title = html.escape(
        f"{run_summary['system']}, {run_summary['nodes']} nodes, seed {run_summary['seed']}"
    )
    reports = [key.report for key in outcome.checker.invalid if key.report is not None]
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'>",
        f"<title>{title}: {VERDICT_LABELS[verdict]}</title>",
        f"<style>{timeline.STYLE}{STYLE}{REPORT_STYLE}</style>",
        f"<h1>{title}</h1><p><b class='verdict {verdict}'>{VERDICT_LABELS[verdict]}</b></p>",
        f"<pre>{html.escape(summary)}</pre>",
        *(timeline.render_section(report) for report in reports[:MAX_TIMELINES]),
        *_render_charts(outcome),
        "<h2>verdict.json</h2>"
        f"<pre>{html.escape(json.dumps(run_summary, indent=2, default=list))}</pre>",
    ]
    return "\n".join(parts) + "</html>\n"


def _render_charts(outcome: RunOutcome) -> list[str]:
    seconds, spans = outcome.measurements.seconds, fault_spans(outcome)
    length = max(1.0, float(len(seconds)))
    succeeded = Curve("c0", [float(x.ok) for x in seconds])
    failed = Curve("bad", [float(x.rejected + x.unknown) for x in seconds], bars=True)
    latencies = [
        Curve("c2", [x.max_s * 1000 for x in seconds]),
        Curve("c1", [x.p99_s * 1000 for x in seconds]),
        Curve("c0", [x.p50_s * 1000 for x in seconds]),
    ]
    return [
        "<h2>Throughput</h2>",
        _legend(("c0", "succeeded"), ("bad", "failed or outcome unknown")),
        render_chart("operations per second", [failed, succeeded], spans, length),
        "<h2>Latency</h2>",
        _legend(("c0", "p50"), ("c1", "p99"), ("c2", "max")),
        render_chart(
            "successful operations", latencies, spans, length, logarithmic=True, unit=" ms"
        ),
        _legend(
            ("network", "network"),
            ("process", "process"),
            ("leader", "leadership"),
            ("other", "memory, disk, clock"),
            ("minority", "a group has no quorum"),
            fill=True,
        ),
    ]


def _legend(*styles: tuple[str, str], fill: bool = False) -> str:
    """Render a legend from (CSS class, label) pairs, with rectangles if ``fill`` is true."""
    if fill:
        mark = "<svg width='14' height='9'><rect class='{}' width='14' height='9'/></svg> {}"
        return "<p>" + " &nbsp; ".join(mark.format(*style) for style in styles) + "</p>"
    marks = "".join(f"<i class='{style}'></i>{name}" for style, name in styles)
    return f"<p class='key'>{marks}</p>"
