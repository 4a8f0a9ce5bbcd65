"""``report.html``: the summary and the pictures of a run, on one page that needs no other file."""

from __future__ import annotations

import html
import json
from typing import Any, Final

from jepsen_like.live.verdict.outcome import Outcome
from jepsen_like.report import timeline
from jepsen_like.report.charts import STYLE, Curve, Span, chart

KINDS: Final = {
    "partition": "network",
    "reset": "network",
    "orphan": "network",
    "delay": "network",
    "loss": "network",
    "duplicate": "network",
    "reorder": "network",
    "rate": "network",
    "kill": "process",
    "pause": "process",
    "wipe": "process",
    "rolling": "process",
    "members": "process",
    "upgrade": "process",
    "transfer": "leader",
}
"""Beginning of a family's name -> the kind of fault, which decides the colour."""
WORDS: Final = {"valid": "valid", "invalid": "violation", "undecided": "could not be judged"}
PICTURES: Final = 8
"""Invalid keys that are drawn. All are in ``verdict.json``."""
OWN_STYLE: Final = """
.verdict { display: inline-block; padding: .2em .7em; border-radius: .3em; color: #fff }
.verdict.valid { background: #23705a } .verdict.invalid { background: #c0392b }
.verdict.undecided { background: #b07a10 }
pre { white-space: pre-wrap; background: #f6f7f9; padding: .6em .8em }
"""


def kind_of(family: str) -> str:
    """The kind of fault of a family."""
    return KINDS.get(family.split("-", 1)[0], "other")


def spans_of(outcome: Outcome) -> list[Span]:
    """The faults of a run, and the times in which some group had no majority, to be drawn."""
    found = [
        Span(
            *fault.span,
            kind_of(fault.family),
            fault.family,
            f"{fault.family}: {fault.what}, from {fault.start_s:.2f} s",
        )
        for fault in outcome.faults
    ]
    return found + [
        Span(start, end, "minority", "no majority", f"no majority, from {start:.2f} s")
        for start, end in outcome.minority_s
    ]


def page(facts: dict[str, Any], summary: str, outcome: Outcome) -> str:
    """The page. ``facts`` are those of ``verdict.json``, ``summary`` is that of the terminal."""
    verdict = facts["verdict"]
    title = html.escape(f"{facts['system']}, {facts['nodes']} nodes, seed {facts['seed']}")
    reports = [key.report for key in outcome.judge.invalid if key.report is not None]
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'>",
        f"<title>{title}: {WORDS[verdict]}</title>",
        f"<style>{timeline.STYLE}{STYLE}{OWN_STYLE}</style>",
        f"<h1>{title}</h1><p><b class='verdict {verdict}'>{WORDS[verdict]}</b></p>",
        f"<pre>{html.escape(summary)}</pre>",
        *(timeline.section(report) for report in reports[:PICTURES]),
        *_curves(outcome),
        f"<h2>verdict.json</h2><pre>{html.escape(json.dumps(facts, indent=2, default=list))}</pre>",
    ]
    return "\n".join(parts) + "</html>\n"


def _curves(outcome: Outcome) -> list[str]:
    seconds, spans = outcome.measurements.seconds, spans_of(outcome)
    length = max(1.0, float(len(seconds)))
    done = Curve("c0", [float(x.ok) for x in seconds])
    failed = Curve("bad", [float(x.refused + x.unknown) for x in seconds], bars=True)
    latencies = [
        Curve("c2", [x.max_s * 1000 for x in seconds]),
        Curve("c1", [x.p99_s * 1000 for x in seconds]),
        Curve("c0", [x.p50_s * 1000 for x in seconds]),
    ]
    return [
        "<h2>Throughput</h2>",
        _legend(("c0", "succeeded"), ("bad", "failed, or of unknown outcome")),
        chart("operations per second", [failed, done], spans, length),
        "<h2>Latency</h2>",
        _legend(("c0", "p50"), ("c1", "p99"), ("c2", "longest")),
        chart("of those that succeeded", latencies, spans, length, logarithmic=True, unit=" ms"),
        _legend(
            ("network", "network"),
            ("process", "processes"),
            ("leader", "leadership"),
            ("other", "memory, disk, clock"),
            ("minority", "some group has no majority"),
            fill=True,
        ),
    ]


def _legend(*styles: tuple[str, str], fill: bool = False) -> str:
    """The meaning of the colours; ``fill`` for those of faults."""
    if fill:
        mark = "<svg width='14' height='9'><rect class='{}' width='14' height='9'/></svg> {}"
        return "<p>" + " &nbsp; ".join(mark.format(*style) for style in styles) + "</p>"
    marks = "".join(f"<i class='{style}'></i>{name}" for style, name in styles)
    return f"<p class='key'>{marks}</p>"
