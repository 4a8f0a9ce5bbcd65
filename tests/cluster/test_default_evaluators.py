"""The evaluators that a node has without ``compat``."""

from raftcache.cache.ops import Execute, Move, Result, Set, Status
from raftcache.cluster.replica.evaluator import Evaluator
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn.evaluator import CrossGroupEvaluator
from tests.support.cluster.stage import Stage


def test_default_evaluator_rejects_only_commands(stage: Stage) -> None:
    stage.node(stage.leader(0)).replicas[0].evaluator = Evaluator()
    key = stage.key_of(0)
    assert stage.write(Execute("sadd", key, (b"a",))).status is Status.INVALID
    assert stage.write(Set(key, b"v")).status is Status.CREATED


def test_default_cross_group_evaluator_rejects_and_releases_keys(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    results = list[Result]()
    node.sequencer.evaluator = CrossGroupEvaluator()
    stage.write(Set(stage.key_of(0), b"v"))
    node.sequence(
        RequestContext(node.now() + 5), [Move(stage.key_of(0), stage.key_of(1))] * 2, results.extend
    )
    stage.until(lambda: bool(results) and not node.sequencer.busy)
    assert [result.status for result in results] == [Status.INVALID] * 2
    assert stage.read(stage.key_of(0)).value == b"v"
