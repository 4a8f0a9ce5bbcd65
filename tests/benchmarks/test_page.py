"""Tests of the generated benchmark page, and of the conditions for publishing it."""

import json
from typing import Any

import pytest

from benchmarks.measuring import labels, page
from benchmarks.measuring.stats import interleave, metric_table
from tests.support.docs.pages import read
from tests.support.paths import ROOT


def test_published_page_and_readme_match_the_saved_results() -> None:
    """If this fails, run ``benchmarks/publish.py --render``."""
    results = json.loads(read(page.RESULTS))
    rendered = page.Page(results)
    assert read(page.PAGE) == rendered.text
    assert read(page.README) == page.render_readme(results, read(page.README))
    assert {path.stem for path in (ROOT / page.IMAGES).iterdir()} == rendered.charts.keys()
    assert len(read(page.README).splitlines()) <= 140
    assert len(read(page.README).split()) < 950


def results_with_failover(**changes: Any) -> dict[str, Any]:
    trials = [{"gap_ms": gap, "failed_requests": 1} for gap in (30.0, 1234.0, 20.0)]
    section = {
        "commit": "0" * 40,
        "started": "2030-01-02T03:04:05+00:00",
        "cpu": "test",
        "kernel": "6",
        "seconds": 1.0,
        "dirty": False,
        "other_cpu": 0.01,
        "steal": 0.01,
        "parameters": {"rounds": 3},
        "runs": {"Crash (SIGKILL)": {labels.RAFTCACHE: trials}},
    }
    host = {"cores": 2, "memory_gib": 1, "python": "3"}
    sections = {"failover": section | changes}
    return {
        "quick": False,
        "machine": host,
        "versions": {},
        "sections": sections,
    }


def test_page_shows_median_and_range_and_marks_missing_sections() -> None:
    results = results_with_failover()
    text = page.Page(results).text
    assert "| Crash (SIGKILL) | 30.0 (20.0 to 1,230) | 3 |" in text
    assert "Section `throughput`: not measured." in text
    assert "Section `failover`" not in text
    assert "unreliable" in page.render_readme(results, read(page.README))


def test_readme_compares_the_moderate_load_with_etcd_and_valkey() -> None:
    results = results_with_failover()
    systems = {
        labels.RAFTCACHE: [{"p50_ms": 1.0, "server_cpu_us_per_op": 300.0}],
        labels.ETCD: [{"p50_ms": 2.0, "server_cpu_us_per_op": 200.0}],
        labels.VALKEY: [{"p50_ms": 0.25, "server_cpu_us_per_op": 50.0}],
    }
    sections = results["sections"]
    sections["moderate"] = sections["failover"] | {"runs": {"93% reads": systems}}
    text = " ".join(page.render_readme(results, read(page.README)).split())
    assert "latency is 1.00 ms (etcd: 2.00, Valkey: 0.250)" in text
    assert "per request 300 µs (etcd: 200, Valkey: 50.0)" in text


def test_operations_show_the_cost_of_etcd_divided_by_ours() -> None:
    results = results_with_failover()
    costs = {labels.RAFTCACHE: 400.0, labels.ETCD: 100.0}
    runs = {"List": {name: [{"server_cpu_us_per_op": cost}] for name, cost in costs.items()}}
    parameters = dict.fromkeys(("rounds", "seconds", "clients", "keys", "value_bytes"), 1)
    section = {"runs": runs, "parameters": parameters | {"etcd_calls": {"List": "Range"}}}
    results["sections"]["operations"] = results["sections"]["failover"] | section
    assert "| List (Range) | 400 | 100 | 0.250 |" in page.Page(results).text


def test_small_keys_show_our_cost_divided_by_that_of_valkey() -> None:
    results = results_with_failover()
    runs = {"Restart in s": {labels.RAFTCACHE: [{"value": 3.0}], labels.VALKEY: [{"value": 2.0}]}}
    parameters = dict.fromkeys(("rounds", "keys", "key_bytes", "value_bytes"), 1)
    section = {"runs": runs, "parameters": parameters}
    results["sections"]["small-keys"] = results["sections"]["failover"] | section
    assert "| Restart in s | 3.00 | 2.00 | 1.50 |" in page.Page(results).text


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"other_cpu": 0.06}, "the machine was busy"),
        ({"steal": 0.06}, "the machine was busy"),
        ({"dirty": True}, "the tree had uncommitted changes"),
        ({"failure": "timeout", "runs": {}}, "the measurement failed"),
        (
            {"runs": {"Crash": {labels.RAFTCACHE: [{"errors": 1, "first_error": "refused"}]}}},
            "some requests or runs failed",
        ),
    ],
)
def test_page_warns_about_a_defective_section(changes: dict[str, Any], reason: str) -> None:
    assert f"Section `failover`: {reason}" in page.Page(results_with_failover(**changes)).text


def test_ratios_pair_the_rounds_and_skip_failed_ones() -> None:
    own = [{"x": 2}, {"errors": 1}, {"x": 40}]
    other = [{"x": 1}, {"x": 5}, {"x": 10}]
    table = metric_table({"load": {"a": own, "b": other}}, "x", "", ratios=True)
    assert table.endswith("| 3.00 (2.00 to 4.00) |")


def test_interleave_rotates_the_order_and_survives_a_failure() -> None:
    order = []

    def working() -> dict[str, float]:
        order.append("working")
        return {"ops_per_s": 1.0}

    def broken() -> dict[str, float]:
        order.append("broken")
        raise OSError("refused")

    runs = interleave({"load": {"working": working, "broken": broken}}, rounds=2)
    assert order == ["working", "broken", "broken", "working"]
    assert runs["load"] == {
        "working": [{"ops_per_s": 1.0}] * 2,
        "broken": [{"errors": 1, "first_error": "OSError: refused"}] * 2,
    }
