"""Readiness during leader changes, in virtual time."""

from __future__ import annotations

from tests.support.cluster.stage import Stage


def test_readiness_is_unaffected_by_leadership_transfer() -> None:
    stage = Stage(groups=1)
    stage.wait(0.5)
    nodes, reasons = stage.cluster.nodes.values(), set[str | None]()
    target = stage.followers(0)[0]
    stage.node(stage.leader(0)).replicas[0].raft.transfers.begin(target)

    def transferred() -> bool:
        reasons.update(node.not_ready_reason() for node in nodes)
        return stage.cluster.leader(0) == target and stage.ready()

    stage.until(transferred)
    assert reasons == {None}


def test_readiness_ends_if_leadership_transfer_elects_no_leader() -> None:
    stage = Stage(groups=1)
    stage.wait(0.5)
    target = stage.node(stage.followers(0)[0])
    raft = target.replicas[0].raft
    term = raft.log.term
    stage.node(stage.leader(0)).replicas[0].raft.transfers.begin(target.name)
    stage.until(lambda: raft.log.term > term)
    stage.isolate(target.name)
    assert target.not_ready_reason() is None
    stage.wait(raft.options.election_timeout_s)
    assert "no known leader" in str(target.not_ready_reason())
