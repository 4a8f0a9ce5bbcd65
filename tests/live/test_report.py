"""Tests of a run's statistics and HTML report."""

import asyncio
import math
import re
from collections import Counter
from html import unescape
from html.parser import HTMLParser
from pathlib import Path

import pytest

from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.keys import KeyKind
from jepsen_like.clients.measurements import Measurements, RequestStats
from jepsen_like.live.run import MAX_VIOLATIONS, LiveRun
from jepsen_like.live.verdict import checks, results, saturation
from jepsen_like.live.verdict.outcome import InjectedFault, RunOutcome, RunPlan
from jepsen_like.live.verdict.usage import UsageLog
from jepsen_like.report.charts import (
    LEFT,
    RIGHT,
    WIDTH,
    ChartSpan,
    Curve,
    assign_lanes,
    render_chart,
    ticks,
)
from jepsen_like.workloads.registry import FEATURES, Feature
from tests.support.jepsen.fake_system import FakeSystem
from tests.support.jepsen.runs import run_fake

pytestmark = pytest.mark.integration

VOID = {"meta", "rect", "line", "polyline", "i", "br"}


class Tags(HTMLParser):
    """An HTML parser that records unclosed elements and references to external files."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.seen: list[str] = []
        self.fetched: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.seen.append(tag)
        self.fetched += [value or "" for name, value in attrs if name in ("src", "href")]
        if tag not in VOID and tag not in ("p", "li"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag not in VOID and tag not in ("p", "li"):
            assert self.open.pop() == tag


def test_availability_is_not_rounded_up() -> None:
    assert results.format_percent(RequestStats(10**6, 1).availability) == "99.999%"


def test_availability_is_attributed_by_due_time() -> None:
    measurements = Measurements()
    for at in (0.05, 1.05, 1.15, 1.25, 2.05):
        measurements.add(at, at + 0.01, at != 1.15)
    assert measurements.during([(0.0, 3.0)]) == RequestStats(4, 1)
    assert measurements.during([(1.0, 2.0)]) == RequestStats(2, 1)
    assert measurements.during([(0.0, 1.0), (2.0, 3.0)]) == RequestStats(2, 0)
    assert [second.ok for second in measurements.seconds] == [1, 2, 1]


def test_recovery_ends_with_last_failed_or_slow_operation() -> None:
    measurements = Measurements()
    measurements.add(9.0, 12.0, False)  # started during the fault
    measurements.add(10.2, 10.3, True)
    measurements.add(10.5, 11.4, True)  # slow
    measurements.add(11.0, 11.2, False)
    measurements.add(13.0, 13.1, True)
    assert measurements.recovery_time(10.0, 20.0) == pytest.approx(1.4)
    assert measurements.recovery_time(12.0, 20.0) == 0.0


def test_recovery_ignores_operations_disrupted_by_next_fault() -> None:
    measurements = Measurements()
    measurements.add(10.8, 12.5, False)
    assert measurements.recovery_time(5.0, 11.0) == 0.0
    measurements.add(8.0, 12.5, False)  # hung long before the next fault
    assert measurements.recovery_time(5.0, 11.0) == pytest.approx(7.5)


def test_availability_with_quorum_excludes_quorum_loss() -> None:
    measurements = Measurements()
    for index in range(40):
        measurements.add(index / 10 + 0.05, index / 10 + 0.06, not 10 <= index < 20)
    faults = [InjectedFault("kill-all", "all", 0.0, 3.0), InjectedFault("kill-one", "n1", 2.0, 4.0)]
    rows = results.family_statistics(measurements, faults, [(1.0, 2.0)])
    assert rows["kill-all"]["availability"] == pytest.approx(2 / 3, abs=1e-4)
    assert rows["kill-all"]["availability_with_majority"] == 1.0
    assert rows["kill-one"]["availability"] == 1.0


def test_overlapping_spans_are_merged() -> None:
    assert results.merge_spans([(5, 6), (0, 2), (1, 3), (3, 4)]) == [(0, 4), (5, 6)]


def test_chart_lanes_have_no_overlapping_faults() -> None:
    def span(start: float, end: float) -> ChartSpan:
        return ChartSpan(start, end, "network", "x", "x")

    found = assign_lanes([span(0, 2), span(1, 3), span(2, 4), span(3, 5)])
    assert [[(x.start_s, x.end_s) for x in lane] for lane in found] == [
        [(0, 2), (2, 4)],
        [(1, 3), (3, 5)],
    ]


@pytest.mark.parametrize("top", [0.3, 1, 7, 99, 100, 1234, 86400])
def test_chart_ticks_are_few_and_round(top: float) -> None:
    found = ticks(top)
    assert found[0] == 0 and found[-1] <= top
    assert 5 <= len(found) <= 11


def test_chart_leaves_gaps_for_nan() -> None:
    text = render_chart("x", [Curve("c0", [1.0, 2.0, math.nan, 3.0])], [], 4.0, logarithmic=True)
    assert text.count("<polyline") == 2
    assert "nan" not in text


@pytest.mark.parametrize("defect", ["", "lost write"])
def test_html_report_is_self_contained(defect: str, tmp_path: Path) -> None:
    fake = FakeSystem(defect)
    outcome, run = run_fake(fake, tmp_path, seconds=2.0)
    summary = results.summarize("fake <1>", fake, run.plan, outcome, 0.0)
    results.write(tmp_path, summary, outcome)
    text = (tmp_path / "report.html").read_text()
    tags = Tags()
    tags.feed(text)
    assert tags.open == []
    assert tags.fetched == ["verdict.json", "history.jsonl", "trace.txt", "nodes/"]
    assert "script" not in tags.seen and "requests_due" not in text
    assert [nodes for _, nodes in outcome.leaders] == [{"n1", "n2"}]
    assert "fake &lt;1&gt;" in text
    assert not re.search(r"https?://", text)
    assert ("had not happened" in text) is bool(defect)
    assert ("violation" if defect else "valid") in text


def idle_run(directory: Path, *workloads: str) -> tuple[LiveRun, RunOutcome]:
    run = LiveRun(FakeSystem(), RunPlan(20.0, 0, True, workloads, ()), directory)
    return run, RunOutcome(run.violations, [], run.measurements, run.checker, [], [], (0, 20), {})


def report_text(run: LiveRun, outcome: RunOutcome) -> str:
    summary = results.summarize("fake", run.system, run.plan, outcome, 0.0)
    results.write(run.directory, summary, outcome)
    return re.sub(r"(<.*?>|\s)+", " ", unescape((run.directory / "report.html").read_text()))


def test_report_separates_failed_and_unsent_requests_from_latency(tmp_path: Path) -> None:
    run, outcome = idle_run(tmp_path)
    for ok in [True] * 5 + [False] * 3:
        run.measurements.add(1.0, 1.01 if ok else 9.0, ok)
    for _ in range(2):
        run.measurements.add_unsent(1.0, 2.0)
    summary = results.format_summary(results.summarize("fake", run.system, run.plan, outcome, 0.0))
    assert "50.000% of 10 requests; 3 failed, 2 never sent" in summary
    assert "latency of successes: p50 10 ms, p99 10 ms, max 10 ms" in summary
    assert "50% succeeded and 3 failed. The harness never sent 2" in report_text(run, outcome)
    page = (tmp_path / "report.html").read_text()
    bars = re.findall(r"class='bars (\w+)'[^>]* height='(.*?)'", page)
    shares = [(name, round(float(height) / float(bars[0][1]), 2)) for name, height in bars]
    assert shares == [("unsent", 1.0), ("bad", 0.8), ("succeeded", 0.5)]


def test_report_explains_more_operations_than_requests(tmp_path: Path) -> None:
    run, outcome = idle_run(tmp_path)
    run.measurements.add(1.0, 1.01, True)
    run.measurements.by_op["batched get"] = 2
    assert "more operations than requests because of batches" in report_text(run, outcome)


def test_report_starts_with_a_timeline_of_leaders(tmp_path: Path) -> None:
    run, outcome = idle_run(tmp_path)
    run.violation("node exited", "n2 exited unexpectedly")
    changes = {0: "n1", 5: "n1 n2", 10: "n2", 15: "n1", 21: "n3"}
    outcome.leaders = [(at, frozenset(nodes.split())) for at, nodes in changes.items()]
    assert re.search("leaders and availability n1 leads n2 leads 0 s", report_text(run, outcome))
    first_section = (tmp_path / "report.html").read_text().split("<h2>")[1]
    bars = re.findall(r"class='leads' x='(.*?)' y='\d+' width='(.*?)'", first_section)
    scale = (WIDTH - LEFT - RIGHT) / 20
    spans = [((float(x) - LEFT) / scale, float(width) / scale) for x, width in bars]
    assert spans == [(0, 10), (15, 5), (5, 10)]


def test_reports_name_skipped_faults_and_checks_with_too_few_cases(tmp_path: Path) -> None:
    run, outcome = idle_run(tmp_path, "client", "eviction", "no-evict", "stale", "register")
    outcome.faults = [InjectedFault("wipe", "", 2, 5)]
    outcome.skipped = Counter(wipe=2, lag=1)
    outcome.cases.operations.update(dict.fromkeys(KeyKind, 100))
    outcome.feature_checks = {"scan": checks.MIN_CASES, "backups": checks.MIN_CASES - 1}
    outcome.usage = UsageLog(20.0)
    run.measurements.by_op.update(get=100, stale=1)
    run.measurements.acknowledged_writes = 1
    summary = results.format_summary(results.summarize("fake", run.system, run.plan, outcome, 0.0))
    assert summary.startswith("valid")
    for text in summary, report_text(run, outcome).lower():
        assert "skipped faults: lag, 2 wipe" in text
        assert "too few cases: client, eviction, no-evict, stale, backups, resources" in text


@pytest.mark.parametrize(("cases", "verdict"), [(9, "undecided"), (10, "valid")])
def test_verdict_needs_a_workload_with_enough_cases(
    cases: int, verdict: str, tmp_path: Path
) -> None:
    run, outcome = idle_run(tmp_path, "register", "counter")
    outcome.faults = [InjectedFault("wipe", "", 2, 5)]
    outcome.cases.operations[KeyKind.REGISTER] = cases
    run.measurements.by_op["get"] = run.measurements.acknowledged_writes = 100
    assert results.summarize("fake", run.system, run.plan, outcome, 0.0)["verdict"] == verdict


def test_fault_table_names_the_successor(tmp_path: Path) -> None:
    run, outcome = idle_run(tmp_path)
    outcome.faults = [InjectedFault("kill-one", "n1", 2, 5), InjectedFault("clock", "n3", 10, 11)]
    changes = {0: "n1", 2.2: "n1 n2", 2.4: "n2", 4.9: "n1", 15: "n3"}
    outcome.leaders = [(at, frozenset(nodes.split())) for at, nodes in changes.items()]
    outcome.measurements.add(3.0, 3.1, True)
    outcome.measurements.add(5.5, 6.5, False)
    text = report_text(run, outcome)
    assert "2.0 s kill-one n1 3.0 s n1 n2 0.4 s 100% 1.5 s" in text
    assert "clock n3 1.0 s n1 no change" in text


def test_check_passes_only_if_it_ran_without_violations(tmp_path: Path) -> None:
    run, outcome = idle_run(tmp_path, "register", "counter", "set", "eviction")
    run.measurements.acknowledged_writes = 1
    outcome.cases.operations.update({KeyKind.REGISTER: 10, KeyKind.COUNTER: 10, KeyKind.ELEMENT: 9})
    outcome.undecided = ["c12"]
    for _ in range(MAX_VIOLATIONS):
        run.violation("invalid response", "garbage")
    run.violation("node exited", "n2 exited unexpectedly")
    run.violation("no growth", "the groups did not split")
    assert {x["name"]: x["result"] for x in checks.summarize(run.system, run.plan, outcome)} == {
        "register": "passed",
        "counter": "undecided",
        "set": "too few cases",
        "eviction": "too few cases",
        **dict.fromkeys(["protocol", "liveness", "no growth"], "failed"),
    }
    (tmp_path / "nodes").mkdir()
    (tmp_path / "nodes" / "n2.log").touch()
    assert "See nodes/n2.log" in report_text(run, outcome)


def test_every_workload_states_its_guarantee() -> None:
    assert {*FEATURES, *(checks.of_key(x.prefix) for x in KeyKind)} <= {*checks.GUARANTEES}


def test_feature_violation_names_its_workload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Failing:
        def __init__(self, host: ClientHost) -> None:
            self.host = host

        def start(self) -> None:
            asyncio.get_running_loop().call_soon(self.host.violation, "wrong", "reply")

        stop = start

    async def start() -> None:
        run.features.start()
        await asyncio.sleep(0)

    for name in "scan", "watch":
        monkeypatch.setitem(FEATURES, name, Feature(Failing, ""))
    run, _ = idle_run(tmp_path, "scan", "watch")
    asyncio.run(start())
    assert {x.check for x in run.violations} == {"scan", "watch"}


@pytest.mark.parametrize(("busy_s", "warns"), [(3, False), (12, True)])
def test_report_warns_about_a_saturated_machine(
    busy_s: int, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks = ((50 * max(0, second - busy_s), 100 * second) for second in range(21))
    monkeypatch.setattr(saturation, "cpu_ticks", ticks.__next__)
    meter = saturation.SaturationMeter()
    for tenth in range(201):
        meter.sample(tenth / 10)
    run, outcome = idle_run(tmp_path)
    outcome.saturated_s = meter.saturated_s
    assert ("machine was overloaded" in report_text(run, outcome)) is warns
