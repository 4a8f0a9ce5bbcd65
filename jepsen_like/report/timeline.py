"""A static HTML timeline of the operations around a linearizability violation.

Time runs from left to right. Each bar spans an operation from its invocation to its completion, or
to the right edge if its outcome is unknown. Each process has as many rows as its labels need. The
number before a label is the operation's position in the longest valid linearization. The operation
that cannot be linearized is red.
"""

from __future__ import annotations

import html
import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from jepsen_like.checkers.history import INITIAL_TIME, Operation
from jepsen_like.checkers.linearizability import KeyReport, LinearizabilityReport

WIDTH: Final = 1200
LEFT: Final = 90
RIGHT: Final = 190
"""Width of the right margin in pixels. It leaves space for the labels of the last operations."""
ROW_HEIGHT: Final = 24
CHAR_WIDTH: Final = 6.7
MAX_OPERATIONS: Final = 32
"""Maximum number of operations in a timeline. Only the last ones before the violation are shown."""

STYLE: Final = """
body { font: 14px system-ui, sans-serif; margin: 2em; max-width: 1250px; color: #1d2330 }
svg.timeline { background: #fafbfc; border: 1px solid #d6dae2; display: block; margin: 1em 0 }
text { font: 11px ui-monospace, monospace }
.explained { fill: #cfe3f7; stroke: #5b8fc4 }
.other { fill: #e8eaee; stroke: #9aa3b2 }
.unknown { fill: #fbeecb; stroke: #c9a13b; stroke-dasharray: 4 2 }
.axis { fill: #6b7385 }
.culprit { fill: #f8c8c4; stroke: #c0392b; stroke-width: 2 }
.stuck { stroke: #c0392b; stroke-width: 2 }
code { background: #f0f2f5; padding: 0 .3em }
li { margin: .2em 0 }
"""


def render_page(report: LinearizabilityReport, title: str = "history") -> str:
    """Render a page with the verdict and a timeline for each key that is not linearizable."""
    verdict = report.verdict.name.lower()
    total = sum(key.operations for key in report.keys)
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'>",
        f"<title>{html.escape(title)}: {verdict}</title><style>{STYLE}</style>",
        f"<h1>{html.escape(title)}: {verdict}</h1>",
        f"<p>{total} operations on {len(report.keys)} keys; not linearizable:"
        f" {', '.join(html.escape(x.key) for x in report.invalid_keys) or 'none'}.</p>",
    ]
    parts.extend(render_section(key) for key in report.invalid_keys)
    return "\n".join(parts) + "</html>\n"


def render_section(report: KeyReport) -> str:
    """Render the timeline of an invalid key, and the operations that cannot come next."""
    operations = _visible_operations(report)
    value = json.dumps(report.state.value)
    lines = [f"<h2>Key <code>{html.escape(report.key)}</code></h2>"]
    lines.append(f"<p>{html.escape(str(report))}.</p>")
    lines.append(_render_timeline(report, operations))
    lines.append(
        f"<p>The longest linearization ends with the value <code>{html.escape(value)}</code>."
        " None of these operations can follow it:</p><ul>"
    )
    lines.extend(f"<li><code>{html.escape(str(x))}</code></li>" for x in report.stuck)
    return "\n".join(lines) + "</ul>"


def _visible_operations(report: KeyReport) -> list[Operation]:
    """Return the operations to display, ordered by start time."""
    shown = {x.index: x for x in (*report.prefix, *report.stuck) if x.op != "expire"}
    if report.culprit is not None:
        shown[report.culprit.index] = report.culprit
    end = report.culprit.end if report.culprit is not None else None
    timed = (x for x in shown.values() if x.start != INITIAL_TIME)
    operations = sorted(timed, key=lambda x: (x.start, x.index))
    if end is not None:
        operations = [x for x in operations if x.start <= end]
    return operations[-MAX_OPERATIONS:]


def _render_timeline(report: KeyReport, operations: Sequence[Operation]) -> str:
    if not operations:
        return ""
    positions = {x.index: position for position, x in enumerate(report.prefix, 1)}
    stuck = {x.index for x in report.stuck}
    culprit = -1 if report.culprit is None else report.culprit.index
    first = min(x.start for x in operations)
    last = max(x.start if x.end is None else x.end for x in operations)
    scale = (WIDTH - LEFT - RIGHT) / max(1, last - first)
    bars = [_bar(x, positions, LEFT + (x.start - first) * scale, scale, last) for x in operations]
    rows = _assign_rows(bars)
    labels = {row: f"process {bar.operation.process}" for bar, row in zip(bars, rows, strict=True)}
    height = ROW_HEIGHT * (1 + max(rows)) + 30
    lines = [
        f"<svg class='timeline' width='{WIDTH}' height='{height}' role='img' aria-label='timeline'>"
    ]
    shown = ""
    for row, label in sorted(labels.items()):
        if label != shown:
            lines.append(
                f"<text class='axis' x='4' y='{row * ROW_HEIGHT + 19}'>{html.escape(label)}</text>"
            )
        shown = label
    for bar, row in zip(bars, rows, strict=True):
        style, y = _style(bar.operation, culprit, stuck, positions), 5 + row * ROW_HEIGHT
        lines.append(
            f"<g><title>{html.escape(str(bar.operation))}</title>"
            f"<rect class='{style}' x='{bar.x:.1f}' y='{y}' width='{bar.width:.1f}'"
            f" height='{ROW_HEIGHT - 5}' rx='3'/>"
            f"<text x='{bar.x + 3:.1f}' y='{y + 14}'>{html.escape(bar.name)}</text></g>"
        )
    for at, x, anchor in ((first, LEFT, "start"), (last, WIDTH - RIGHT, "end")):
        lines.append(
            f"<text class='axis' x='{x}' y='{height - 8}' text-anchor='{anchor}'>"
            f"{at / 1e9:.6f} s</text>"
        )
    return "\n".join(lines) + "</svg>"


class _Bar(NamedTuple):
    """One operation in the timeline. ``right_edge`` includes its label."""

    operation: Operation
    name: str
    x: float
    width: float
    right_edge: float


def _bar(
    operation: Operation, positions: dict[int, int], x: float, scale: float, last: int
) -> _Bar:
    end = last if operation.end is None else operation.end
    width = max(3.0, (end - operation.start) * scale)
    position = f"{positions[operation.index]}. " if operation.index in positions else ""
    result = "?" if operation.ok is None else json.dumps(operation.result)
    arguments = ",".join(map(json.dumps, operation.args))
    name = f"{position}{operation.op}({arguments})→{result}"
    return _Bar(operation, name, x, width, max(x + width, x + 3 + len(name) * CHAR_WIDTH) + 4)


def _assign_rows(bars: Sequence[_Bar]) -> list[int]:
    """Return each bar's row, such that nothing overlaps and a process's rows are adjacent."""
    rows: list[tuple[int, float]] = []  # (process, right edge of its last bar)
    chosen: list[int] = []
    for bar in bars:
        process = bar.operation.process
        for row, (owner, busy_until) in enumerate(rows):
            if owner == process and busy_until <= bar.x:
                rows[row] = (process, bar.right_edge)
                chosen.append(row)
                break
        else:
            rows.append((process, bar.right_edge))
            chosen.append(len(rows) - 1)
    order = sorted(range(len(rows)), key=lambda row: (rows[row][0], row))
    position = {row: at for at, row in enumerate(order)}
    return [position[row] for row in chosen]


def _style(operation: Operation, culprit: int, stuck: set[int], positions: dict[int, int]) -> str:
    if operation.index == culprit:
        return "culprit"
    style = "explained" if operation.index in positions else "other"
    if operation.ok is None:
        style = "unknown"
    return f"{style} stuck" if operation.index in stuck else style
