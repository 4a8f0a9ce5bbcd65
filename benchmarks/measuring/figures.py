"""Medians of repeated runs with their spread, and tables."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

Run = Mapping[str, Any]
"""The result of one run: ``raftcache.tools.loadgen.report.Report.summary``, or a part of it."""

MEDIANS = (
    "p50_ms",
    "p99_ms",
    "p999_ms",
    "server_cpu_us_per_op",
    "client_cpu_us_per_op",
    "other_cpu",
)
SUMS = ("errors", "misses")


def spread(values: Sequence[float]) -> dict[str, float]:
    """Median, lowest and highest."""
    return {"median": statistics.median(values), "lowest": min(values), "highest": max(values)}


def figures(runs: Sequence[Run]) -> dict[str, Any]:
    """Summarize repeated runs: throughput with its spread, medians of other figures, and sums of
    errors. A figure that the load generator does not report is ``None``."""
    found: dict[str, Any] = {"ops_per_s": spread([run["ops_per_s"] for run in runs])}
    for name in MEDIANS:
        values = [run[name] for run in runs if run.get(name) is not None]
        found[name] = round(statistics.median(values), 3) if values else None
    for name in SUMS:
        found[name] = sum(run.get(name, 0) for run in runs)
    found["first_error"] = next((run["first_error"] for run in runs if run.get("first_error")), "")
    found["runs"] = [dict(run) for run in runs]
    return found


def number(value: float | None, digits: int = 0) -> str:
    """A number for a table; a dash: unknown."""
    return "-" if value is None else f"{value:,.{digits}f}"


def rate(value: float) -> str:
    """Operations per second, rounded to three digits, since more would be noise."""
    if value <= 0:
        return "0"
    unit = 10 ** max(0, len(str(int(value))) - 3)
    return f"{round(value / unit) * unit:,.0f}"


Row = Sequence[str]


def text_table(heads: Row, rows: Sequence[Row], left: int = 1) -> str:
    """A table for the terminal. The first ``left`` columns are aligned to the left."""
    widths = [max(map(len, column)) for column in zip(heads, *rows, strict=True)]
    lines = []
    for row in [heads, *rows]:
        cells = (
            cell.ljust(width) if place < left else cell.rjust(width)
            for place, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def markdown_table(heads: Row, rows: Sequence[Row], left: int = 1) -> str:
    """A table in Markdown."""
    rule = ["---" if place < left else "---:" for place in range(len(heads))]
    return "\n".join(f"| {' | '.join(row)} |" for row in [heads, rule, *rows])
