"""Conditional epochs, in virtual time."""

import random

import pytest
from msgspec.structs import replace

from raftcache.cache.ops import (
    Atomic,
    Check,
    Condition,
    Decide,
    Delete,
    Expire,
    Get,
    Idempotent,
    Incr,
    Match,
    Prepare,
    Result,
    Set,
    Status,
)
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn import coordinator, sequencer
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import start_transaction, transactions_settled

ABSENT = Condition(Match.ABSENT)
EXISTS = Condition(Match.EXISTS)
OK = Status.OK
FAILED = Status.PRECONDITION_FAILED


def transfer(stage, number, fails_in=None):
    """Return a transaction that creates a counter in both groups, unless one rejects it."""
    return Atomic(
        tuple(
            Incr(stage.key_of(group, number), condition=EXISTS if group == fails_in else ABSENT)
            for group in (0, 1)
        )
    )


def values(stage, number, via="n1"):
    return [stage.read(stage.key_of(group, number), via).value for group in (0, 1)]


def counters(stage):
    return stage.node(stage.leader(0)).sequencer.counters


def run_together(stage, *ops, via=None):
    pending = [start_transaction(stage, op, via or stage.leader(0)) for op in ops]
    stage.until(lambda: all(pending))
    return [result for (result,) in pending]


def statuses(results):
    return [result.status for result in results]


def intercept(stage, name, kind, allows):
    """Pass each ``kind`` of step from a node to ``allows``, and fail it unless that accepts it."""
    router = stage.node(name).router
    original = router.submit

    def submit(context, ops, finish, *args, **options):
        if type(ops[0]) is not kind or allows(ops[0], options["group"]):
            original(context, ops, finish, *args, **options)
        else:
            finish([Result(Status.UNAVAILABLE)])

    router.submit = submit


def test_failed_conditions_do_not_abort_the_epoch(stage):
    results = run_together(stage, *(transfer(stage, n, x) for n, x in enumerate((None, 0, 1))))
    assert [statuses(each.parts) for each in results] == [
        [Status.CREATED] * 2,
        [FAILED, Status.ABORTED],
        [Status.ABORTED, FAILED],
    ]
    assert [values(stage, n) for n in range(3)] == [[b"1", b"1"], [None, None], [None, None]]
    epochs = counters(stage).epoch_transactions
    assert (epochs.count, epochs.total) == (1, 3)
    assert (counters(stage).unmerged, counters(stage).aborted_epochs) == (0, 0)


def test_member_does_not_see_the_write_of_a_failed_one(stage):
    results = run_together(stage, transfer(stage, 0, 1), transfer(stage, 0), transfer(stage, 0))
    assert statuses(results) == [FAILED, OK, FAILED]
    assert values(stage, 0) == [b"1", b"1"]


def test_pipeline_has_one_member_in_each_epoch(stage):
    node = stage.node(stage.leader(0))
    results = []
    ops = transfer(stage, 0), transfer(stage, 1, 0), transfer(stage, 2)
    node.sequence(RequestContext(node.now() + 5.0), ops, results.extend)
    stage.until(lambda: bool(results))
    assert statuses(results) == [OK, FAILED, OK]
    assert counters(stage).epoch_transactions.count == 3


def random_transaction(stage, rng, number):
    keys = [stage.key_of(group, 2 * number + n) for n in (0, 1) for group in (0, 1)]
    ops = []
    for key in [*keys[:2], *rng.choices(keys, k=3)]:
        condition = rng.choice((*[None] * 8, ABSENT, EXISTS))
        forms = (
            *(Get(key), Check(key, condition or EXISTS), Delete(key, condition)),
            *(Set(key, rng.choice((b"1", b"x")), condition=condition), Expire(key, 0, condition)),
            Incr(key, condition=condition, bound=2),
        )
        ops.append(rng.choice(forms))
    if number % 3 == 0:
        watched = ((rng.choice(keys), 0),)
        return keys, Atomic(tuple(x for x in ops if type(x) is not Check), True, watched)
    atomic = Atomic(tuple(ops))
    return keys, Idempotent(b"s%d" % number, 0, atomic) if number % 3 == 1 else atomic


def without_versions(result):
    parts = tuple(replace(each, version=bool(each.version), token=0) for each in result.parts)
    return replace(result, version=0, parts=parts)


def random_outcomes():
    """Run random transactions twice, and return the results, the values and the counters."""
    stage = Stage()
    rng = random.Random(1)
    keys, ops = zip(*(random_transaction(stage, rng, n) for n in range(45)), strict=True)
    keys = [key for each in keys for key in each]
    stage.batch([Set(key, b"1") for key in keys if rng.random() < 0.6])
    results = [*run_together(stage, *ops), *run_together(stage, *ops)]
    stored = [each.value for each in stage.batch([*map(Get, keys)])]
    return [*map(without_versions, results)], stored, counters(stage)


def test_members_get_the_results_of_separate_commits(monkeypatch):
    results, stored, shared = random_outcomes()
    monkeypatch.setattr(sequencer, "CONDITIONAL_EPOCHS_VERSION", CLUSTER_VERSION + 1)
    *expected, separate = random_outcomes()
    assert [results, stored] == expected
    assert {OK, FAILED, Status.NOT_AN_INTEGER} <= {*statuses(results)}
    assert shared.unmerged == 15 and separate.unmerged > 80  # a retry always runs alone


def test_earlier_cluster_version_gets_no_shares(stage):
    name = stage.leader(0)
    topology = stage.node(name).topology
    topology.member_list = replace(topology.member_list, cluster_version=9)
    requests = []
    intercept(stage, name, Prepare, lambda op, _: not requests.append(op))
    assert statuses(run_together(stage, transfer(stage, 0), transfer(stage, 1, 0))) == [OK, FAILED]
    assert [each.shares for each in requests] == [()] * 4


def test_rejection_is_final_for_its_idempotency_key(stage):
    op = Idempotent(b"session", 0, transfer(stage, 0, 1))
    (first,) = run_together(stage, op)
    stage.set(stage.key_of(1), b"5")
    assert run_together(stage, op) == [first] and first.status is FAILED
    assert values(stage, 0) == [None, b"5"]


def test_locked_key_delays_only_its_own_member(stage, monkeypatch):
    monkeypatch.setattr(coordinator, "RECOVER_MS", 60_000)
    voters = stage.node().transactions.voters([1, 0])
    until_ms = voters[0][1]
    stage.submit(Prepare(bytes(16), voters, until_ms, Atomic((Get(stage.key_of(1)),))), 1)
    delayed = start_transaction(stage, transfer(stage, 0), stage.leader(0))
    assert statuses(run_together(stage, transfer(stage, 1))) == [OK]
    assert not delayed and counters(stage).aborted_epochs == 0
    stage.submit(Decide(bytes(16), until_ms, commit=False), 1)
    stage.until(lambda: bool(delayed))
    assert (delayed[0].status, values(stage, 0)) == (OK, [b"1", b"1"])


def test_exceeded_limit_fails_only_its_own_member(stage):
    large = stage.key_of(1, 9)
    stage.set(large, bytes(400))
    exceeds = Atomic((*transfer(stage, 0).ops, *[Get(large)] * 3), max_reply_bytes=1000)
    results = run_together(stage, exceeds, transfer(stage, 1), transfer(stage, 2, 0))
    assert statuses(results) == [Status.LIMIT_EXCEEDED, OK, FAILED]
    assert [values(stage, n) for n in range(2)] == [[None, None], [b"1", b"1"]]


@pytest.mark.parametrize("decided", [(), (0,), (1,)])
def test_recovery_commits_the_members_that_no_group_has_rejected(stage, decided):
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    intercept(stage, "n1", Decide, lambda _, group: group in decided)
    results = run_together(stage, *(transfer(stage, n, x) for n, x in enumerate((None, 0, 1))))
    assert statuses(results) == [OK, FAILED, FAILED]
    stage.wait(0.1)
    stage.cluster.crash("n1", power=False)
    stage.until(lambda: transactions_settled(stage))
    found = [values(stage, n, "n3") for n in range(3)]
    assert found == [[b"1", b"1"], [None, None], [None, None]]


def test_recovery_by_a_group_that_has_committed_repeats_the_rejections(stage):
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    intercept(stage, "n1", Decide, lambda _, group: group == 1)
    run_together(stage, transfer(stage, 0), transfer(stage, 1, 1))
    stage.until(lambda: transactions_settled(stage))
    assert [values(stage, n) for n in range(2)] == [[b"1", b"1"], [None, None]]


def test_resolver_derives_the_result_of_each_member(stage):
    name = stage.leader(0)
    via = stage.followers(0)[0]
    retry = Idempotent(b"session", 0, transfer(stage, 3))
    (original,) = run_together(stage, retry)
    node = stage.node(name)

    def submit_without_reply(batch):
        batch.attempt_ended = lambda *_: None
        node.sequencer.submit(batch)

    node.router.forwarder.to_sequencer = submit_without_reply
    ops = *(transfer(stage, n, x) for n, x in enumerate((None, 0, 1))), retry
    pending = [start_transaction(stage, op, via) for op in ops]
    stage.wait(0.2)
    stage.set(stage.key_of(0, 1), b"5")  # a repetition would now succeed
    stage.isolate(name)
    stage.until(lambda: all(pending))
    results = [result for (result,) in pending]
    assert statuses(results) == [OK, FAILED, FAILED, OK] and results[3] == original
    found = [values(stage, n, via) for n in range(4)]
    assert found == [[b"1", b"1"], [b"5", None], [None, None], [b"1", b"1"]]
