"""The reasons for which a leader does not propose its queued writes."""

import pytest

from raftcache.cache.ops import Set, Status
from raftcache.cluster.replica.proposer import WaitReason
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage


def test_wait_for_a_pause_is_reported_until_it_ends(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    proposer = node.replicas[0].proposer
    proposer.pause()
    assert stage.cluster.proposer_waits() == []
    write = node.write(RequestContext(node.now() + 5), Set(stage.key_of(0), b"v"))
    with pytest.raises(AssertionError, match=f"group 0 on {node.name} waits for PAUSE"):
        stage.until(write.done, 0.1)
    proposer.resume()
    assert stage.result(write).status is Status.CREATED
    assert proposer.waits_for is None


def test_wait_for_flow_control_while_an_entry_is_in_flight(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    stage.isolate(node.name)
    for number in range(2):
        node.write(RequestContext(node.now() + 5), Set(stage.key_of(0, number), b"v"))
        stage.wait(0.01)
    assert node.replicas[0].proposer.waits_for is WaitReason.FLOW_CONTROL
