"""Recording and summary of simulator results (see ``jepsen_like.report.record``)."""

from collections.abc import Iterable
from typing import Any

from jepsen_like.report.record import Record, format_ranges, markdown_table
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult


def record_run(record: Record, outcome: RunResult, options: Options) -> None:
    result: dict[str, Any] = {"seed": outcome.seed}
    result |= {"cpu_s": round(outcome.cpu_s, 2), "virtual_s": round(outcome.virtual_s, 1)}
    if outcome.failure:
        result["failure"] = outcome.failure
        result["replay"] = options.command(outcome.seed)
    record.append(**result)


def summarize(results: Iterable[dict[str, Any]]) -> str:
    """Return Markdown tables of the seeds that were run at each commit, and of the failures."""
    campaigns: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for result in results:
        if "virtual_s" in result:
            campaigns.setdefault((result["commit"], result["flags"]), []).append(result)
    rows = []
    failures = []
    for (commit, flags), runs in campaigns.items():
        seeds = {run["seed"] for run in runs}
        failed = [run for run in runs if "failure" in run]
        failures += [(f"`{commit}`", run["failure"], f"`{run['replay']}`") for run in failed]
        counts = len(seeds), len(failed)
        minutes = (f"{sum(run[x] for run in runs) / 60:.1f}" for x in ("virtual_s", "cpu_s"))
        rows.append((f"`{commit}`", flags or "default", format_ranges(seeds), *counts, *minutes))
    header = ("Commit", "Options", "Ranges", "Seeds", "Failures")
    tables = [markdown_table((*header, "Simulated minutes", "CPU minutes"), rows)]
    if failures:
        tables.append(markdown_table(("Commit", "Failure", "Replay command"), failures))
    return "\n\n".join(tables)
