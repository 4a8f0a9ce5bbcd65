"""Cross-group transactions and key locking."""

import random
from functools import partial

import pytest

from raftcache.cache.ops import (
    Atomic,
    Clear,
    Count,
    Decide,
    Delete,
    Get,
    Idempotent,
    Incr,
    Prepare,
    Result,
    Set,
    SetMany,
    Status,
)
from raftcache.cluster.batches import ENCODED_TOO_LARGE
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn import coordinator, epochs
from raftcache.cluster.txn.coordinator import STEP_TIMEOUT_S
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import (
    leave_prepared,
    run_transaction,
    start_transaction,
    transactions_settled,
)


def test_transaction_writes_are_visible_in_all_groups(stage: Stage) -> None:
    keys = [stage.key_of(group) for group in range(stage.slots.groups)]
    result = run_transaction(stage, Atomic(tuple(Incr(key) for key in keys)), "n2")
    assert result.status is Status.OK
    assert [part.number for part in result.parts] == [1] * len(keys)
    for via in stage.cluster.names:
        assert [stage.read(key, via).value for key in keys] == [b"1"] * len(keys)
    stage.until(lambda: transactions_settled(stage))


def test_transaction_msetnx_is_atomic_across_groups(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    assert (
        run_transaction(stage, Atomic((SetMany(((one, b"1"), (two, b"2"))),))).status is Status.OK
    )
    other = stage.key_of(0, 1)
    rejected = run_transaction(
        stage, Atomic((SetMany(((other, b"1"), (two, b"3")), only_new=True),))
    )
    assert rejected.status is Status.PRECONDITION_FAILED
    assert stage.read(other).status is Status.NOT_FOUND
    assert stage.read(two).value == b"2"


def test_transaction_aborts_if_watched_key_in_other_group_changed(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.write(Set(one, b"1"))
    version = stage.read(one).version
    stage.write(Set(one, b"2"))
    rejected = run_transaction(stage, Atomic((Set(two, b"x"),), watched=((one, version),)))
    assert (rejected.status, rejected.parts) == (Status.PRECONDITION_FAILED, ())
    assert stage.read(two).status is Status.NOT_FOUND


@pytest.fixture(params=["in an epoch", "alone"])
def both_commits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "alone":
        monkeypatch.setattr(epochs, "MAX_CONDITIONAL_KEYS", 0)


@pytest.mark.usefixtures("both_commits")
def test_transaction_retry_in_same_session_returns_first_result(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    op = Idempotent(b"session", 0, Atomic((Incr(one), Incr(two, 5))))
    first, second = start_transaction(stage, op, "n1"), start_transaction(stage, op, "n2")
    stage.until(lambda: bool(first) and bool(second))
    retried = run_transaction(stage, op, "n3")
    for result in (first[0], second[0], retried):
        assert [part.number for part in result.parts] == [1, 5]
    assert (stage.read(one).value, stage.read(two).value) == (b"1", b"5")


@pytest.mark.usefixtures("both_commits")
@pytest.mark.parametrize("failing", [0, 1])
def test_rejected_transaction_is_not_applied_by_delayed_attempt(stage: Stage, failing: int) -> None:
    keys = stage.key_of(0), stage.key_of(1)
    stage.write(Set(keys[failing], b"text"))
    op = Idempotent(b"session", 0, Atomic(tuple(map(Incr, keys))))
    rejected = run_transaction(stage, op)
    assert rejected.status is Status.NOT_AN_INTEGER
    stage.write(Delete(keys[failing]))
    assert run_transaction(stage, op, "n2") == rejected
    assert {stage.read(key).status for key in keys} == {Status.NOT_FOUND}
    assert run_transaction(stage, Idempotent(b"session", 1, op.op)).status is Status.OK


def test_transaction_retry_is_stale_once_any_group_has_a_later_write(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    op = Idempotent(b"session", 0, Atomic((Incr(one), Incr(two))))
    run_transaction(stage, op)
    stage.write(Idempotent(b"session", 1, Incr(two)))
    assert run_transaction(stage, op).status is Status.DATE_SUPERSEDED
    assert (stage.read(one).value, stage.read(two).value) == (b"1", b"2")


@pytest.mark.parametrize("seed", range(3))
def test_transaction_transfers_preserve_total_balance(seed: int, stage: Stage) -> None:
    """All nodes transfer between accounts in all groups while concurrent reads sum the balances."""
    rng = random.Random(seed)
    accounts = [stage.key_of(group, n) for group in range(stage.slots.groups) for n in range(2)]
    assert (
        run_transaction(stage, Atomic(tuple(Set(key, b"100") for key in accounts))).status
        is Status.OK
    )
    transfers = []
    sums = []
    for _ in range(100):
        source, target = rng.sample(accounts, 2)
        amount = rng.randrange(1, 10)
        via = rng.choice(stage.cluster.names)
        transfers.append(
            start_transaction(stage, Atomic((Incr(source, -amount), Incr(target, amount))), via)
        )
        if rng.random() < 0.3:
            sums.append(start_transaction(stage, Atomic(tuple(Get(key) for key in accounts)), via))
        if rng.random() < 0.3:
            stage.wait(rng.random() * 0.01)
    stage.until(lambda: all(transfers) and all(sums))
    assert {result.status for (result,) in transfers} == {Status.OK}
    for (result,) in sums:
        assert sum(int(part.value or b"0") for part in result.parts) == 100 * len(accounts)
    stage.until(lambda: transactions_settled(stage))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_cross_group_reads_are_atomic(seed: int, stage: Stage) -> None:
    """A token that moves between groups is always seen exactly once, and readers leave no locks."""
    rng = random.Random(seed)
    locations = [stage.key_of(group) for group in range(stage.slots.groups)]
    location = rng.choice(locations)
    stage.write(Set(location, b"token"))
    for _ in range(60):
        source, location = location, rng.choice(locations)
        moved = start_transaction(
            stage, Atomic((Delete(source), Set(location, b"token"))), rng.choice(["n1", "n2"])
        )
        reads: list[list[Result]] = []
        while not moved:
            reads.append(
                start_transaction(stage, Atomic(tuple(Get(key) for key in locations)), "n3")
            )
            stage.wait(rng.random() * 0.004)
        stage.until(partial(all, reads))
        for (result,) in reads:
            assert [part.value for part in result.parts].count(b"token") == 1


def test_read_only_transaction_without_reply_is_unavailable(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if the read fell back to locking after conflicts. Found by the simulator."""
    monkeypatch.setattr(coordinator, "READ_ATTEMPTS", 0)
    monkeypatch.setattr(coordinator, "buggify", lambda name: name == "lock-free read conflicts")
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    result = start_transaction(stage, Atomic((Get(one), Get(two))), "n1")
    stage.until(lambda: bool(stage.node("n2").replicas[0].machine.participant.prepared))
    for name in ("n2", "n3"):
        stage.cluster.crash(name, power=False)
    stage.until(lambda: bool(result), 6.0)  # the node awaits a leader until the deadline
    assert result[0].status is Status.UNAVAILABLE


@also_busy
def test_operation_on_locked_key_waits_for_transaction(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.write(Set(one, b"1"))
    leader = stage.cluster.nodes[stage.leader(0)]
    result = start_transaction(stage, Atomic((Incr(one), Set(two, b"x"))))
    stage.until(lambda: bool(leader.replicas[0].machine.participant.locks))
    write = leader.write(RequestContext(leader.now() + 5.0), Incr(one))
    read = leader.read(RequestContext(leader.now() + 5.0), one)
    assert stage.result(write).number == 3
    assert stage.result(read).value in (b"2", b"3")
    assert result[0].status is Status.OK


def test_leaders_recover_transaction_of_crashed_coordinator(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    start_transaction(stage, Atomic((Incr(one), Incr(two))), "n1")
    stage.until(lambda: bool(stage.node("n2").replicas[0].machine.participant.prepared))
    stage.cluster.crash("n1", power=False)
    values = {stage.read(key, "n2").value for key in (one, two)}
    assert len(values) == 1  # both or none
    stage.until(lambda: transactions_settled(stage))


def test_transaction_aborts_if_a_group_returns_after_voting_deadline() -> None:
    stage = Stage(replication=1)
    name = stage.leader(0)
    absent = stage.leader(1)
    until_ms = stage.node(name).replicas[0].clock.now_ms() + 500
    groups = ((0, until_ms), (1, until_ms))
    part = Atomic((Set(stage.key_of(0), b"x"),))
    assert stage.submit(Prepare(b"t" * 16, groups, until_ms, part), 0).status is Status.OK
    stage.isolate(absent)
    stage.wait(2 * STEP_TIMEOUT_S)  # the first recovery fails
    assert not transactions_settled(stage)
    stage.cluster.network.heal()
    stage.until(lambda: transactions_settled(stage), 2 * STEP_TIMEOUT_S)
    assert stage.read(stage.key_of(0)).status is Status.NOT_FOUND


def test_group_discards_vote_that_other_groups_discarded(stage: Stage) -> None:
    """The coordinator crashed before it released this group's vote."""
    until_ms = stage.node().replicas[0].clock.now_ms() + 500
    groups = ((0, until_ms), (1, until_ms))
    part = Atomic((Set(stage.key_of(0), b"x"),))
    assert stage.submit(Prepare(b"t" * 16, groups, until_ms, part), 0).status is Status.OK
    assert stage.submit(Decide(b"t" * 16, until_ms, commit=True), 0).status is Status.OK
    assert not transactions_settled(stage)
    stage.until(lambda: transactions_settled(stage))
    assert stage.read(stage.key_of(0)).value == b"x"


def test_transactions_of_crashed_coordinator_do_not_block_serially(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    stage.wait(0.5)
    for _ in range(20):
        start_transaction(stage, Atomic((Incr(one), Incr(two))), "n1")
    stage.wait(0.02)  # many transactions are now waiting for locks
    stage.cluster.crash("n1", power=False)
    assert (
        run_transaction(stage, Atomic((Incr(one), Incr(two))), "n2").status is Status.OK
    )  # within 5 s


def test_batch_that_waits_for_a_lock_releases_its_queued_bytes(stage: Stage) -> None:
    locked = leave_prepared(stage)
    free = stage.key_of(0, 1)
    results = stage.batch([Set(free, b"x"), Set(locked, b"x")], "n3")
    assert [result.status for result in results] == [Status.CREATED, Status.UNAVAILABLE]
    stage.until(lambda: stage.node("n3").router.bytes == 0)


def test_count_and_clear_include_keys_of_pending_transactions(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    leader = stage.cluster.nodes[stage.leader(0)]
    result = start_transaction(stage, Atomic((Set(one, b"1"), Set(two, b"2"))))
    stage.until(lambda: bool(leader.replicas[0].machine.participant.locks))
    assert stage.submit(Count(), 0).number == 1
    assert result[0].status is Status.OK
    result = start_transaction(stage, Atomic((Set(one, b"3"), Set(two, b"4"))))
    stage.until(lambda: bool(leader.replicas[0].machine.participant.locks))
    assert stage.submit(Clear(), 0).status is Status.OK
    assert stage.read(one).status is Status.NOT_FOUND
    stage.until(lambda: transactions_settled(stage))


def test_only_operations_on_locked_keys_wait(stage: Stage) -> None:
    locked = leave_prepared(stage)
    free = stage.key_of(0, 1)
    node = stage.node("n1")
    deadline = node.now() + 4.0
    blocked = [
        node.write(RequestContext(deadline), Set(locked, b"second")),
        node.read(RequestContext(deadline), locked),
    ]
    assert (
        stage.result(node.write(RequestContext(deadline), Set(free, b"1"))).status is Status.CREATED
    )
    more = [node.read(RequestContext(deadline), locked), node.read(RequestContext(deadline), free)]
    assert stage.result(more[1]).value == b"1"
    results = [stage.result(each) for each in (*blocked, more[0])]
    assert {result.status for result in results} <= {Status.UNAVAILABLE, Status.UNKNOWN}


@pytest.mark.parametrize("timeout_s", [0.3, 2.5])
@pytest.mark.parametrize("via", ["n1", "n2"])
def test_timed_out_write_is_never_applied(stage: Stage, via: str, timeout_s: float) -> None:
    """The write times out while waiting for a lock, whether submitted on the leader or
    forwarded.
    """
    locked = leave_prepared(stage)
    rejected = stage.write(Set(locked, b"late"), via, timeout_s)
    assert rejected.status is Status.UNAVAILABLE or (
        via == "n2" and rejected.status is Status.UNKNOWN
    )
    for node in stage.cluster.nodes.values():
        node.peers.groups[1] = node.replicas[1].raft.on_message
    stage.until(lambda: transactions_settled(stage), 20.0)
    assert stage.read(locked).value in (None, b"first")


@pytest.mark.parametrize("keys", [(0,), (0, 1)])
def test_request_past_its_deadline_is_not_applied(stage: Stage, keys: tuple[int, ...]) -> None:
    """The deadline has passed before the request is submitted."""
    node = stage.node()
    names = [stage.key_of(group) for group in keys]
    one = Atomic(tuple(Incr(name) for name in names))
    for submit, ops in (node.submit, tuple(one.ops)), (node.atomically, one):
        results: list[Result] = []
        submit(RequestContext(node.now() - 0.001), ops, results.extend)  # type: ignore[arg-type, operator]
        stage.until(lambda results=results: bool(results))
        assert {each.status for each in results} == {Status.UNAVAILABLE}
    stage.wait(1.0)
    assert [stage.read(name).status for name in names] == [Status.NOT_FOUND] * len(names)


def test_rejected_transaction_keeps_the_error_message(stage: Stage) -> None:
    value = bytes(stage.node().router.limits.max_frame)
    op = Atomic((Set(stage.key_of(0), value), Set(stage.key_of(1), b"v")))
    assert run_transaction(stage, op) == ENCODED_TOO_LARGE
