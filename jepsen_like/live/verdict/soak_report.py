"""Generation of ``soak.md`` and ``soak.svg``, the report in the directory of a soak test."""

import math
import os
import platform
import shlex
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from statistics import fmean, median
from typing import Final

from jepsen_like.live.verdict.html_report import fault_spans, format_quantiles, gaps
from jepsen_like.live.verdict.outcome import RunOutcome
from jepsen_like.live.verdict.results import RunSummary, format_percent
from jepsen_like.live.verdict.usage import HARNESS, RESOURCES, Trend, UsageLog
from jepsen_like.report.charts import (
    PALETTE,
    ChartSpan,
    Curve,
    render_chart,
    render_figure,
    render_rows,
)
from jepsen_like.report.record import current_commit, markdown_table

MAX_POINTS: Final = 360
"""Maximum number of points per curve. In a longer run, each point summarizes several seconds."""
CHART_HEIGHT: Final = 120
RESULTS: Final = {True: "**Keeps growing**", False: "Leveled off", None: "Not checked"}


def write(
    directory: Path,
    run_summary: RunSummary,
    outcome: RunOutcome,
    arguments: Sequence[str],
    figures: Mapping[str, str] | None = None,
) -> None:
    """Write ``soak.md``, ``soak.svg`` and ``usage.csv``.

    ``arguments`` is the command line, and ``figures`` are further rows for the first table.
    """
    assert outcome.usage is not None
    outcome.usage.write_csv(directory / "usage.csv")
    (directory / "soak.svg").write_text(render_timeline(outcome, outcome.usage), encoding="utf-8")
    text = render_markdown(run_summary, outcome.usage, arguments, figures or {})
    (directory / "soak.md").write_text(text, encoding="utf-8")


def render_timeline(outcome: RunOutcome, usage: UsageLog) -> str:
    """Render the faults, throughput, latency and resource usage on one time axis, as SVG."""
    seconds = outcome.measurements.seconds[: int(outcome.load_s[1])]
    length = max(1.0, outcome.load_s[1])
    step = max(1, round(len(seconds) / MAX_POINTS))

    def curve(
        style: str, values: list[float], combine: Callable[[list[float]], float], bars: bool = False
    ) -> Curve:
        chunks = (values[first : first + step] for first in range(0, len(values), step))
        known = ([x for x in chunk if not math.isnan(x)] for chunk in chunks)
        return Curve(style, [combine(x) if x else math.nan for x in known], bars, step)

    def chart(curves: Sequence[Curve], unit: str = "", logarithmic: bool = False) -> str:
        return render_chart(
            "", curves, (), length, height=CHART_HEIGHT, unit=unit, logarithmic=logarithmic
        )

    rows: dict[str, list[ChartSpan]] = {}
    for span in sorted(fault_spans(outcome), key=lambda x: (x.kind == "minority", x.name)):
        rows.setdefault(span.name.partition("-")[0], []).append(span)
    throughput = [
        curve("bad", [x.failed + x.unsent for x in seconds], fmean, bars=True),
        curve("c0", [x.ok for x in seconds], fmean),
    ]
    latency = [
        curve("c2", [x.latency_ms(1.0) for x in seconds], max),
        curve("c1", [x.latency_ms(0.99) for x in seconds], median),
        curve("c0", [x.latency_ms(0.5) for x in seconds], median),
    ]
    panels = [
        ("Faults", {}, render_rows(rows, length)),
        (
            "Requests due per second",
            {"succeeded": "c0", "failed, unknown or not sent": "bad"},
            chart(throughput),
        ),
        (
            "Latency of successes",
            {"p50": "c0", "p99": "c1", "max": "c2"},
            chart(latency, " ms", True),
        ),
    ]
    nodes = sorted(usage.samples.keys() - {HARNESS}, key=lambda name: (len(name), name))
    styles = {node: f"p{number % len(PALETTE)}" for number, node in enumerate(nodes)}
    slots = round(length / usage.interval_s)
    for resource in RESOURCES:
        curves = [
            Curve(style, usage.series(node, resource)[:slots], step_s=usage.interval_s)
            for node, style in styles.items()
        ]
        panels.append((resource.name.capitalize(), styles, chart(curves, resource.unit)))
    return render_figure(panels)


def render_markdown(
    run_summary: RunSummary, usage: UsageLog, arguments: Sequence[str], figures: Mapping[str, str]
) -> str:
    """Render the report, which refers to the timeline as ``soak.svg``."""
    recovery = run_summary["recovery_s"]
    overview = {
        "Verdict": run_summary["verdict"] + ", stopped early" * run_summary["stopped_early"],
        "Resource usage": run_summary["resource_usage"],
        "Command": f"`python -m jepsen_like {shlex.join(arguments)}`",
        "Commit": _commit(),
        "Start and duration": f"{run_summary['started']}, {run_summary['load_s']:,.0f} s",
        "Machine": f"{os.cpu_count()} CPUs ({platform.machine()}), shared by nodes and clients",
        "Operations on keys": f"{run_summary['operations']:,} completed, on"
        f" {run_summary['keys_checked']:,} keys",
        "Reads from a near cache": f"{run_summary['near_cache_hits']:,}",
        "Availability": f"{format_percent(run_summary['availability'])} overall,"
        f" {format_percent(run_summary['availability_with_majority'])} while every group had a"
        " quorum",
        "Unsuccessful requests": f"{run_summary['failed']:,} failed, {run_summary['unsent']:,}"
        " never sent",
        "Latency of successes": format_quantiles(run_summary["latency_ms"]),
        "Wait for a free client": format_quantiles(run_summary["wait_ms"]),
        "Recovery time after a fault": f"median {recovery['median']} s, max {recovery['max']} s",
        **figures,
    }
    overview |= {label.capitalize(): text for label, text in gaps(run_summary).items()}
    if overload := run_summary["overload"]:
        overview["Overload"] = overload
    faults = [
        (
            f"`{family}`",
            row["times"],
            f"{row['seconds']:.0f} s",
            format_percent(row["availability"]),
            format_percent(row["availability_with_majority"]),
        )
        for family, row in run_summary["faults"].items()
    ]
    features = [(f"`{name}`", f"{x:,}") for name, x in run_summary["feature_checks"].items()]
    violations = [
        f"- At {each['at_s']:.1f} s, {each['kind']}: `{' '.join(each['description'].split())}`"
        for each in run_summary["violations"]
    ]
    sections = [
        "# Soak test report",
        markdown_table(("Item", "Result"), overview.items()),
        "![Faults, throughput, latency and resource usage over time](soak.svg)",
        *(["## Violations", "\n".join(violations)] if violations else []),
        "## Resource usage",
        "Each cell lists the medians of the last three quarters of a phase. The harness is the"
        " process that runs the clients.",
        markdown_table(
            ("Phase", "Node", *(each.name.capitalize() for each in RESOURCES), "Result"),
            (_usage_row([*row]) for _, row in groupby(usage.trends(), key=lambda x: x[:2])),
        ),
        "## Faults",
        markdown_table(("Fault", "Count", "Duration", "Availability", "With a quorum"), faults),
    ]
    if features:
        sections += "## Feature workloads", markdown_table(("Workload", "Items checked"), features)
    return "\n\n".join(sections) + "\n"


def _usage_row(trends: Sequence[Trend]) -> list[str]:
    """Return the table row for the trends of all resources of one node in one phase."""
    cells = [", ".join(f"{x:.0f}" for x in each.medians) + each.resource.unit for each in trends]
    grows = None if trends[0].grows is None else any(each.grows for each in trends)
    return [trends[0].phase.capitalize(), trends[0].node, *cells, RESULTS[grows]]


def _commit() -> str:
    """Return the commit of the source checkout, marked if it has uncommitted changes."""
    try:
        return f"`{current_commit()}`"
    except OSError:
        return "unknown"
