"""Scenarios for proposal outcomes (guarantee 10)."""

from typing import Any

import pytest

from raftcache.cache.ops import Set, Status
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import leave_prepared, transactions_settled
from tests.support.raft.harness import TINY_LOG, ListMachine, RaftCluster, outcomes
from tests.support.raft.scenario import (
    avoided_defect,
    cluster,
    lost_writes,
    scenario,
    wait_for_new_leader,
)
from tests.support.resp.simulated_client import Client


@scenario("outcome-term")
def test_overwritten_proposal_is_not_reported_as_applied(guarded: bool) -> None:
    """PySyncObj matches replies by a reused ID and reports SUCCESS for a command that is in no log.

    Here, a appends at an index at which the next leader later commits a different entry.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(b"mine-1", b"mine-2")
    leader = wait_for_new_leader(c, c["a"].term)
    c.write(leader, b"x", b"y")
    c.reconnect("a")
    c.converge()
    if guarded:
        assert outcomes(proposals) == [ProposalOutcome.NOT_APPLIED] * 2
    assert bool(lost_writes(proposals, c["b"].state)) is not guarded, "acknowledged write lost"


@scenario("outcome-unknown")
def test_proposal_reported_as_failed_is_never_applied(guarded: bool) -> None:
    """PySyncObj reports LEADER_CHANGED for commands that the next leader commits.

    Here, b and c have x, but their acknowledgments do not reach a, which is then deposed.
    """
    c = cluster("abc", guarded=guarded)
    c.elect("a")
    c.held = {("b", "a"), ("c", "a")}
    proposals = c["a"].propose(b"x")
    c.run_for(0.01)
    term = c["a"].term
    c.isolate("a")
    wait_for_new_leader(c, term)
    c.until(lambda: not c["a"].is_leader)
    reported = outcomes(proposals)
    c.reconnect("a")
    c.held.clear()
    c.converge()
    assert b"x" in c["b"].state
    assert (reported == [ProposalOutcome.NOT_APPLIED]) is not guarded, (
        "reported as not applied, but applied"
    )
    if guarded:
        assert outcomes(proposals) == [ProposalOutcome.APPLIED]


@scenario("outcome-snapshot")
def test_proposal_covered_by_snapshot_completes_as_unknown(guarded: bool) -> None:
    """PySyncObj never invokes the callback. The entries that would show the outcome are gone."""
    c = cluster("abc", guarded=guarded, options=TINY_LOG)
    c.elect("a")
    c.isolate("a")
    proposals = c["a"].propose(b"lost-1", b"lost-2")
    leader = c[wait_for_new_leader(c, c["a"].term)]
    for i in range(100):
        c.write(leader.name, b"entry-%d" % i)
    c.until(lambda: leader.raft_log.first_index > 10)
    c.reconnect("a")
    c.converge()
    assert c["a"].group.snapshots.received == 1
    c.run_for(1.0)
    assert outcomes(proposals) == [ProposalOutcome.UNKNOWN if guarded else None] * 2, (
        "the proposals must complete"
    )


@scenario("drop-timed-out-writes")
def test_timed_out_write_is_not_applied_later(guarded: bool) -> None:
    """An open transaction locks the key for longer than the client's timeout."""
    stage = Stage()
    locked = leave_prepared(stage)
    assert stage.write(Set(locked, b"late"), timeout_s=0.3).status is Status.UNAVAILABLE
    for node in stage.cluster.nodes.values():
        node.peers.groups[1] = node.replicas[1].raft.on_message
    stage.until(lambda: transactions_settled(stage), 20.0)
    assert (stage.read(locked).value == b"late") is not guarded


@scenario("pause-disconnect")
def test_commands_of_disconnected_clients_are_dropped_after_pause(guarded: bool) -> None:
    """The client has a short timeout and reconnects for each retry."""
    stage = Stage(size=1, durable=False)
    admin = Client(stage, "n1")
    admin.pipeline(("CLIENT", "PAUSE", "800", "WRITE"))
    for _ in range(5):
        client = admin.another()
        client.send(("INCR", "n"))
        stage.wait(0.1)
        client.half_close()
    stage.wait(1.0)
    assert admin.pipeline(("GET", "n")) == [b"$-1\r\n" if guarded else b"$1\r\n5\r\n"]


@avoided_defect("custom-forwarding")
def test_proposals_bypass_pysyncobj() -> None:
    """Outcomes come only from the log, so PySyncObj's own replies cannot be misinterpreted.

    A follower rejects a proposal immediately, and a deposed leader waits for the log to decide.
    """
    c = RaftCluster("abc")
    c.elect("a")
    assert outcomes(c["b"].propose(b"x")) == [ProposalOutcome.NOT_APPLIED]
    reported: list[ProposalOutcome] = []
    c["a"].group.propose(b"y", None, lambda outcome, _: reported.append(outcome))
    c["a"].group.engine.step_down(c["a"].term + 1)
    c.run_pending()
    assert reported == [], "the entry is in a log, and this node may be reelected"
    c.elect("b")
    c.write("b", b"z")
    c.converge()
    applied = [b"y" in member.state for member in c.members.values()]
    assert reported == [ProposalOutcome.APPLIED if all(applied) else ProposalOutcome.NOT_APPLIED]
    assert all(applied) or not any(applied)


@avoided_defect("applied-once")
def test_exception_does_not_apply_entry_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    """PySyncObj advances its applied index after the callback, so an exception causes a retry.

    The entry is then reapplied on every tick. In raftcache, the replica stops at that entry.
    """
    c = RaftCluster("abc", allow_violations=True)
    c.elect("a")
    apply = ListMachine.apply
    calls = list[bytes]()

    def failing_apply(self: ListMachine, index: int, payload: memoryview, decoded: Any) -> Any:
        calls.append(bytes(payload))
        result = apply(self, index, payload, decoded)
        if bytes(payload) == b"bad":
            raise ZeroDivisionError
        return result

    monkeypatch.setattr(ListMachine, "apply", failing_apply)

    def done(_outcome: ProposalOutcome, _result: Any) -> None:
        raise ZeroDivisionError

    c["a"].group.propose(b"good", None, done)
    c["a"].propose(b"bad", b"last")
    c.run_for(1.0)
    assert all(member.state == [b"good", b"bad"] for member in c.members.values())
    assert sorted(calls) == sorted([b"good", b"bad"] * 3)
    assert all(member.group.fail_stop.stop for member in c.members.values())
    assert {violation.count("ZeroDivisionError") > 0 for violation in c.violations} == {True}
