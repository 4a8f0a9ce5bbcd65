"""Reports of ``compare.py`` in text, Markdown, JSON and SVG formats."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from measuring import chart, machine
from measuring.stats import format_number, format_rate, markdown_table, metric_values, text_table

BASENAME = "comparison"
HEADERS = (
    "load",
    "system",
    "generator",
    "ops/s",
    "min, max",
    "p50 ms",
    "p99 ms",
    "server CPU us/op",
    "background CPU",
    "failed",
)
_LEFT_ALIGNED_COLUMNS = 3
NOISE_THRESHOLD = 0.1
"""Fraction of the host's CPU capacity used by unrelated processes above which a result is flagged
as noisy.
"""


def write(results: dict[str, Any], out: Path | None) -> str:
    """Return the text report and, if ``out`` is set, write all formats to that directory."""
    text = as_text(results)
    if out is None:
        return text
    write_json(results, out)
    (out / f"{BASENAME}.txt").write_text(text + "\n")
    (out / f"{BASENAME}.md").write_text(as_markdown(results))
    panels: dict[str, dict[str, list[float]]] = {}
    for each in results["measurements"]:
        label = f"{each['system']} ({each['generator']})"
        panels.setdefault(each["load"], {})[label] = metric_values(each["runs"], "ops_per_s")
    chart.draw(out / f"{BASENAME}.svg", "Operations per second (higher is better)", panels, 1)
    return f"{text}\nReports: {out}/{BASENAME}.txt, .md, .json, .svg"


def write_json(results: dict[str, Any], out: Path) -> None:
    """Write the raw results as JSON, for other tools and for ``--redraw``."""
    out.mkdir(parents=True, exist_ok=True)
    (out / f"{BASENAME}.json").write_text(json.dumps(results, indent=2) + "\n")


def rows(results: dict[str, Any]) -> list[list[str]]:
    """Return the rows of the result table."""
    cells = []
    previous_load = ""
    for each in results["measurements"]:
        ops = each["ops_per_s"]
        failures = each["errors"] + each["misses"]
        background = each["other_cpu"]
        cells.append(
            [
                each["load"] if each["load"] != previous_load else "",
                each["system"]
                + ("" if results["systems"][each["system"]]["linearizable"] else " *"),
                each["generator"],
                format_rate(ops["median"]),
                f"{format_rate(ops['min'])}, {format_rate(ops['max'])}",
                format_number(each["p50_ms"], 2),
                format_number(each["p99_ms"], 2),
                format_number(each["server_cpu_us_per_op"], 1),
                "-"
                if background is None
                else f"{background:.0%}{'!' if background > NOISE_THRESHOLD else ''}",
                format_number(failures) if failures else "0",
            ]
        )
        previous_load = each["load"]
    return cells


def conditions(results: dict[str, Any]) -> str:
    """Return a one-line summary of the benchmark conditions that all measured systems share."""
    config = results["conditions"]
    targets = {"leader": "the leader (primary)", "follower": "a follower", "all": "all nodes"}
    storage = "synced to disk before acknowledgment" if config["durable"] else "in memory"
    return (
        f"{config['nodes']} nodes each, data {storage}; clients connected to"
        f" {targets[config['through']]}, {config['keys']:,} 16-byte keys,"
        f" {config['value_bytes']:,}-byte values; median of {config['repeats']} rounds of"
        f" {config['seconds']:g} s"
    )


def footnotes(results: dict[str, Any]) -> list[str]:
    """Return the notes that accompany the table."""
    notes = ["* Not linearizable under failures, or may lose acknowledged writes."]
    for name, system in results["systems"].items():
        version = f" {system['version']}" if system["version"] else ""
        notes.append(f"{name}{version}: {system['description']}. {' '.join(system['notes'])}")
    for each in results["measurements"]:
        if each["first_error"]:
            notes.append(f"{each['system']}, {each['load']}: first error: {each['first_error']}")
    for name, problem in results["failed"].items():
        notes.append(f"{name} failed in at least one round: {problem}")
    notes.append(
        "Servers and load generator share the machine. Server CPU is per operation, summed over"
        " all nodes. Background CPU is the share of all cores used by other processes; ! marks"
        f" results where it exceeded {NOISE_THRESHOLD:.0%}. With pipelining, latency is that of the"
        " whole pipeline."
    )
    return notes


def as_text(results: dict[str, Any]) -> str:
    """Format the report as plain text."""
    table = text_table(HEADERS, rows(results), _LEFT_ALIGNED_COLUMNS)
    lines = [conditions(results), machine.format_description(results["machine"]), "", table, ""]
    return "\n".join(lines + footnotes(results))


def as_markdown(results: dict[str, Any]) -> str:
    """Format the report as Markdown."""
    table = markdown_table(HEADERS, rows(results), _LEFT_ALIGNED_COLUMNS)
    lines = [
        f"{conditions(results)}.",
        "",
        table,
        "",
        f"{machine.format_description(results['machine'])}.",
    ]
    return "\n".join([*lines, "", *[f"- {each}" for each in footnotes(results)]]) + "\n"
