"""Interleaved benchmark rounds, their aggregation, and table formatting."""

import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

RunResult = Mapping[str, Any]
"""The metrics of one run. If requests failed, it also has ``errors`` and ``first_error``."""

Runs = dict[str, dict[str, list[RunResult]]]
"""The result of each round, by workload and then by deployment."""


class BenchmarkError(Exception):
    """A system could not be installed, started or measured."""


def interleave(plan: Mapping[str, Mapping[str, Callable[[], RunResult]]], rounds: int) -> Runs:
    """Run each measurement of ``plan``, which is keyed like the result, once per round.

    The deployments of a workload are measured consecutively, in an order that rotates. A
    measurement that raises an exception is recorded as a run with one error and no metrics.
    """
    runs: Runs = {workload: {name: [] for name in each} for workload, each in plan.items()}
    for number in range(rounds):
        for position, (workload, measurements) in enumerate(plan.items()):
            print(f"  round {number + 1} of {rounds}: {workload}", file=sys.stderr, flush=True)
            names = list(measurements)
            first = (number + position) % len(names)
            for name in names[first:] + names[:first]:
                try:
                    run = measurements[name]()
                except Exception as error:
                    run = {"errors": 1, "first_error": f"{type(error).__name__}: {error}"}
                if run.get("errors"):
                    print(f"    {name}: {run['first_error']}", file=sys.stderr, flush=True)
                runs[workload][name].append(run)
    return runs


def error_messages(runs: Runs) -> list[str]:
    """Return one line for each workload and deployment that had errors."""
    return [
        f"{workload} on {name}: {sum(run['errors'] for run in failed):,} errors, the first of which"
        f" was `{' '.join(failed[0]['first_error'].replace('`', '').split())[:200]}`"
        for workload, deployments in runs.items()
        for name, each in deployments.items()
        if (failed := [run for run in each if run.get("errors")])
    ]


def metric_values(runs: Sequence[RunResult], metric: str) -> list[float]:
    """Return the value of ``metric`` in each run that has one."""
    return [run[metric] for run in runs if run.get(metric) is not None]


def round_ratios(own: Sequence[RunResult], other: Sequence[RunResult], metric: str) -> list[float]:
    """Return the ratio of ``metric`` in each round that both deployments completed."""
    rounds = zip(own, other, strict=False)
    return [a[metric] / b[metric] for a, b in rounds if a.get(metric) and b.get(metric)]


def format_number(value: float | None, digits: int = 0) -> str:
    """Format a number for a table cell, or return a dash if it is None."""
    return "-" if value is None else f"{value:,.{digits}f}"


def format_rate(value: float) -> str:
    """Format a result to three significant digits; further digits are noise."""
    if value <= 0:
        return "0"
    mantissa, _, exponent = f"{value:.2e}".partition("e")
    return f"{float(mantissa) * 10 ** int(exponent):,.{max(0, 2 - int(exponent))}f}"


def format_spread(values: Sequence[float]) -> str:
    """Format the median of ``values``, followed by their range if there are several."""
    if not values:
        return "-"
    median, low, high = map(format_rate, (statistics.median(values), min(values), max(values)))
    return f"{median} ({low} to {high})" if len(values) > 1 else median


Row = Sequence[str]


def text_table(headers: Row, rows: Sequence[Row]) -> str:
    """Format a plain-text table whose first column is left-aligned."""
    widths = [max(map(len, column)) for column in zip(headers, *rows, strict=True)]
    lines = []
    for row in [headers, *rows]:
        cells = (
            cell.ljust(width) if index == 0 else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def markdown_table(headers: Row, rows: Sequence[Row]) -> str:
    """Format a Markdown table whose first column is left-aligned."""
    rule = ["---"] + ["---:"] * (len(headers) - 1)
    return "\n".join(f"| {' | '.join(row)} |" for row in [headers, rule, *rows])


def metric_table(runs: Runs, metric: str, unit: str, ratios: bool = False) -> str:
    """Format a Markdown table of ``metric``, with one column per deployment.

    ``ratios`` adds the ratio of the first deployment to each of the others.
    """
    names = list(dict.fromkeys(name for deployments in runs.values() for name in deployments))
    others = names[1:] if ratios else []
    rows = []
    for workload, each in runs.items():
        cells = [metric_values(each.get(name, ()), metric) for name in names]
        cells += (round_ratios(each.get(names[0], ()), each.get(x, ()), metric) for x in others)
        rows.append([workload, *map(format_spread, cells)])
    return markdown_table([unit, *names, *(f"{names[0]} / {name}" for name in others)], rows)


def cost_table(runs: Runs, metric: str, unit: str) -> str:
    """Format the costs of two deployments, and how many times as much the second one needs."""
    own, peer = next(iter(runs.values()))
    rows = []
    for workload, each in runs.items():
        costs = (metric_values(each[name], metric) for name in (own, peer))
        ratios = round_ratios(each[peer], each[own], metric)
        rows.append([workload, *map(format_spread, (*costs, ratios))])
    return markdown_table([unit, own, peer, "Ratio"], rows)


def print_tables(runs: Runs, ratios: bool = False, **units: str) -> int:
    """Print a table for each metric in ``units``, and any errors. Return the exit status."""
    errors = error_messages(runs)
    print(*(metric_table(runs, *each, ratios) for each in units.items()), *errors, sep="\n\n")
    return int(bool(errors))
