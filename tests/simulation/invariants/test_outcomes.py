"""Tests that the check for definite outcomes permits only its exceptions."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.memcached_protocol import Frame
from jepsen_like.clients.resp import Error, RespReader
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.outcomes import MARKED, MARKED_DURING_FAULTS, OutcomeChecker
from jepsen_like.simulation.knobs import KNOBS
from jepsen_like.simulation.marks import Marks, all_marks
from jepsen_like.waivers import WAIVERS
from jepsen_like.workloads.counters import reports_unknown


@pytest.mark.parametrize(
    ("event", "event_at", "reply_at", "permitted"),
    [
        pytest.param("no leader", 1.9, 2.0, True, id="no leader before the timeout"),
        pytest.param("no leader", 1.4, 1.5, False, id="before the timeout"),
        pytest.param("no leader", 1.4, 2.0, False, id="leader elected in time"),
        *((name, 1.4, 1.5, True) for name in MARKED),
        *((name, 0.9, 1.5, False) for name in MARKED),
    ],
)
@pytest.mark.parametrize("reduced", [False, True])
def test_unknown_outcome_needs_an_exception(
    event: str,
    event_at: float,
    reply_at: float,
    permitted: bool,
    reduced: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scheduler = Scheduler("outcomes")
    cluster = Cluster(scheduler, 3, 1, durable_mode=False)
    marks = Marks(0, 0.0, lambda: scheduler.now)
    checker, connection = OutcomeChecker(cluster, marks), PipelinedConnection("n1", RespReader())
    checker.cover(["n1"])
    scheduler.call_at(1.0, checker.on_write, connection, b"INCR a\r\n", False)
    if event in MARKED:
        assert event in all_marks()
        _, module, limit = MARKED[event]
        if reduced:
            monkeypatch.setattr(f"raftcache.{module}.{limit}", KNOBS[module][limit])
        permitted &= reduced
        scheduler.call_at(event_at, marks.mark, event)
    else:
        scheduler.call_at(event_at, checker.sample)
    scheduler.run(reply_at)
    with checker.observing():
        connection.data_received(b"-UNCERTAIN outcome\r\n")
    assert len(scheduler.violations) == (not permitted)
    assert sum(cluster.counts[f"waived: {name}"] for name in WAIVERS) == permitted


@pytest.mark.parametrize(
    ("mark", "node", "mark_at", "reply_at", "waiver"),
    [
        *((name, "n1", 1.1, 1.5, waiver) for name, waiver in MARKED_DURING_FAULTS.items()),
        *((name, "n1", 0.9, 1.5, None) for name in MARKED_DURING_FAULTS),
        ("message not acknowledged by a majority", "n2", 1.1, 1.5, None),
        ("message not acknowledged by a majority", "n2", 1.1, 2.0, "timeout during faults"),
    ],
)
def test_unknown_outcome_during_faults_needs_a_cause(
    mark: str,
    node: str,
    mark_at: float,
    reply_at: float,
    waiver: str | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert mark in all_marks()
    monkeypatch.setattr("raftcache.cluster.txn.coordinator.LIFETIME_MS", 1000)
    cluster = Cluster(scheduler := Scheduler("outcomes"), 3, 1, durable_mode=False)
    marks = Marks(0, 0.0, lambda: scheduler.now)
    checker, connection = OutcomeChecker(cluster, marks), PipelinedConnection("n1", RespReader())
    Process(scheduler, node).schedule(mark_at, marks.mark, (mark,), None)
    cluster.note_fault(1.0)
    scheduler.call_at(1.0, checker.on_write, connection, b"PING\r\nFLUSHDB\r\n", False)
    scheduler.call_at(1.2, checker.on_replies, connection, [b"PONG"])
    scheduler.call_at(1.3, checker.on_write, connection, b"INCR b\r\n", True)
    scheduler.run(reply_at)
    checker.on_replies(connection, [Error(b"UNCERTAIN outcome")])
    assert len(scheduler.violations) == (waiver is None)
    assert [x for x in WAIVERS if cluster.counts[f"waived: {x}"]] == [waiver] * bool(waiver)


@pytest.mark.parametrize(
    ("node", "at", "waived"), [("n1", 1.1, True), ("n1", 0.9, False), ("n2", 1.1, False)]
)
def test_fence_timeout_waives_only_requests_in_flight(node: str, at: float, waived: bool) -> None:
    cluster = Cluster(scheduler := Scheduler("outcomes"), 3, 1, durable_mode=False)
    marks = Marks(0, 0.0, lambda: scheduler.now)
    checker, connection = OutcomeChecker(cluster, marks), PipelinedConnection("n1", RespReader())
    scheduler.call_at(1.0, checker.on_write, connection, b"MSET a 1 b 2", False)
    scheduler.run(1.5)
    cluster.fence_timeout_at[node] = at
    checker.on_replies(connection, [Error(b"UNCERTAIN outcome")])
    assert len(scheduler.violations) == (not waived)
    assert cluster.counts["waived: injected fence timeout"] == waived


NO_MAJORITY = "write in doubt on a node without a majority"
REJECTED_STEP = "command rejected after some of its steps"


@pytest.mark.parametrize(
    ("event", "event_at", "mark", "data", "waiver"),
    [
        ("fault", 5.1, None, b"INCR a", "timeout during faults"),
        ("fault", 3.5, None, b"INCR a", "timeout during faults"),
        ("fault", 2.5, None, b"INCR a", None),
        ("crash", 5.1, None, b"INCR a", "timeout during faults"),
        ("fault", 5.1, NO_MAJORITY, b"INCR a", "client's node has no majority"),
        ("fault", 5.1, "lost vote queried after its deadline", b"EXEC", None),  # not reduced
        ("fault", 2.5, NO_MAJORITY, b"INCR a", None),
        ("fault", 5.1, REJECTED_STEP, b"gat 10 a b", "partly applied command"),
        ("fault", 5.1, REJECTED_STEP, b"mg a T10 R30", "partly applied command"),
        ("fault", 5.1, REJECTED_STEP, b"MSET a 1 b 2", None),
    ],
)
def test_waiver_needs_the_agreement_of_the_simulator(
    event: str, event_at: float, mark: str | None, data: bytes, waiver: str | None
) -> None:
    cluster = Cluster(scheduler := Scheduler("outcomes"), 3, 1, durable_mode=False)
    marks = Marks(0, 0.0, lambda: scheduler.now)
    checker, connection = OutcomeChecker(cluster, marks), PipelinedConnection("n1", RespReader())
    cluster.start_all()
    scheduler.call_at(5.0, checker.on_write, connection, data, False)
    if event == "fault":
        scheduler.call_at(event_at, cluster.note_fault)
    elif event == "crash":
        scheduler.call_at(event_at, lambda: cluster.crash("n3", power=False))
    scheduler.call_at(5.2, checker.sample)
    if mark is not None:
        Process(scheduler, "n1").schedule(5.3, marks.mark, (mark,), None)
    scheduler.run(6.0 if mark is None else 5.5)
    checker.on_replies(connection, [Error(b"UNCERTAIN outcome")])
    assert len(scheduler.violations) == (waiver is None)
    assert [x for x in WAIVERS if cluster.counts[f"waived: {x}"]] == [waiver] * bool(waiver)


@pytest.mark.parametrize(
    "reply",
    [
        [1, Error(b"UNCERTAIN outcome")],
        Response(504, {}, b""),
        Response(200, {}, b'{"results":[{"code":200},{"code":504}]}'),
        (b"SERVER_ERROR outcome unknown: reason",),
        Frame(1, value=b"SERVER_ERROR outcome unknown: reason", status=0x84),
    ],
)
def test_unknown_outcome_is_recognized_in_every_protocol(reply: Any) -> None:
    assert reports_unknown(reply)
