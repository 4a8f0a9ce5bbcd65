"""A static HTML timeline of the few operations that show a violation.

The axis keeps the order of events but not their distances, because operations take a millisecond
and may be a minute apart.
"""

from collections.abc import Sequence
from html import escape
from typing import Final, Protocol

from jepsen_like.checkers.explanation import describe
from jepsen_like.checkers.history import INITIAL_TIME, Evidence, Operation

HEAD: Final = (
    "<!doctype html><html lang='en'><meta charset='utf-8'>"
    "<meta name='viewport' content='width=device-width, initial-scale=1'>"
)
LEGEND: Final = (
    "<p class='note'>Each bar runs from a request to its reply, in order but not to scale. What"
    " ends left of the red line was complete before the red operation began. A pipeline must"
    " apply from top to bottom.</p>"
)
STYLE: Final = """
body { font: 14px/1.4 system-ui, sans-serif; margin: 2em auto; padding: 0 3vw; max-width: 1150px;
  color: #1d2330; overflow-wrap: break-word }
h1 { font-size: 1.5em } h2 { font-size: 1.2em; margin: 1.4em 0 .4em } p { margin: .5em 0 }
.note, small { color: #5a6375 } summary { cursor: pointer }
table { border-collapse: collapse; width: 100% }
th, td { text-align: left; padding: .25em 1em .25em 0; border-bottom: 1px solid #8883 }
pre { white-space: pre-wrap; background: #8881; padding: .6em .8em }
.violation { border-left: 3px solid #c0392b; padding-left: 1em; margin: 1.4em 0;
  overflow-wrap: anywhere }
.timeline { margin: .5em 0 } .timeline .track { position: relative; width: 52%; padding: 0 }
.track div { position: absolute; top: calc(50% - 9px); height: 16px; min-width: 3px;
  box-sizing: border-box; border: 1px solid #5b8fc4; border-radius: 3px; background: #cfe3f7 }
.track .unknown { background: #fbeecb; border: 1px dashed #c9a13b; border-right: 0 }
.track .rejected { background: #e8eaee; border-color: #9aa3b2 }
.track .culprit { background: #ee9d95; border-color: #c0392b }
.track span { position: absolute; top: 0; bottom: 0; border-left: 1px dashed #c0392b }
@media (prefers-color-scheme: dark) {
  :root { color-scheme: dark } body { background: #11151d; color: #e7ebf3 }
  .note, small { color: #9aa6ba }
}
"""


class Explained(Protocol):
    """A violation that a checker found. ``str`` describes it."""

    @property
    def evidence(self) -> Evidence: ...


def render_page(title: str, violations: Sequence[Explained]) -> str:
    parts = [
        HEAD,
        f"<title>{escape(title)}</title><style>{STYLE}</style><h1>{escape(title)}</h1>",
        LEGEND if violations else "<p>No violation was found.</p>",
        *(render_violation(str(x), x.evidence) for x in violations),
    ]
    return "\n".join(parts) + "</html>\n"


def render_violation(text: str, evidence: Evidence, context: str = "") -> str:
    """Render ``text``, which has the form ``name: details``. ``context`` is HTML."""
    first, _, rest = text.partition("\n")
    name, colon, details = first.partition(":")
    parts = [
        f"<p><b>{escape(name[:1].upper() + name[1:])}{colon}</b>{escape(details)}</p>",
        f"<pre>{escape(rest)}</pre>" if rest else "",
        f"<p class='note'>{context}</p>" if context else "",
        _render_timeline(evidence) if evidence else "",
    ]
    return f"<div class='violation'>{''.join(parts)}</div>"


def _render_timeline(evidence: Evidence) -> str:
    culprit = evidence[0][0]
    times = sorted({at for x, _ in evidence for at in (x.start, x.end) if at is not None})
    percent: dict[int | None, float] = {at: 100 * i / len(times) for i, at in enumerate(times)}
    rows = []
    records = []
    for x, role in sorted(evidence, key=lambda x: (x[0].start, x[0].index, x[0] is culprit)):
        style = "culprit" if x is culprit else {True: "", False: "rejected", None: "unknown"}[x.ok]
        left, right = percent[x.start], percent.get(x.end, 100)
        rows.append(
            f"<tr><td><b>{escape(role)}</b> <small>{_origin(x)}</small><br>"
            f"<code>{escape(describe(x))}</code></td><td class='track'>"
            f"<div class='{style}' style='left:{left:.1f}%;width:{right - left:.1f}%'></div>"
            f"<span style='left:{percent[culprit.start]:.1f}%'></span></td></tr>"
        )
        records.append(escape(x.to_json(), quote=False) + "\n")
    return (
        f"<table class='timeline'>{''.join(rows)}</table><details><summary class='note'>As"
        f" recorded</summary><pre>{''.join(records)}</pre></details>"
    )


def _origin(operation: Operation) -> str:
    if operation.start == INITIAL_TIME:
        return "initial value"
    end = "" if operation.end is None else f" to {operation.end / 1e9:.4f}"
    pipeline = "" if operation.pipeline is None else f", pipeline {operation.pipeline}"
    return f"client {operation.process}{pipeline}, from {operation.start / 1e9:.4f}{end} s"
