"""Readiness during leader and membership changes, in virtual time."""

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from tests.support.cluster.stage import Stage


def test_readiness_is_unaffected_by_leadership_transfer() -> None:
    stage = Stage(groups=1)
    stage.wait(0.5)
    nodes = stage.cluster.nodes.values()
    reasons = set[str | None]()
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


@pytest.mark.parametrize("removed", [False, True])
def test_loss_of_membership_is_logged_with_its_reason(removed: bool) -> None:
    node = Stage(groups=1).node()
    membership = node.peers.membership
    before = membership.member_list
    membership.member_list = replace(
        before,
        revision=before.revision + 1,
        members=tuple(each for each in before.members if each.profile.id != node.name),
        removed=((node.name, membership.incarnation),) if removed else (),
    )
    with capture_logs() as events:
        node.on_member_list()
    (reason,) = [x["reason"] for x in events if x["event"] == "no longer a cluster member"]
    assert ("restart it to rejoin" if removed else "rejoins automatically") in reason
