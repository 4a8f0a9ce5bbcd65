"""``Transactions`` and ``LockTable``: operations on keys of several groups, at one moment."""

from __future__ import annotations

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
    Incr,
    Once,
    Prepare,
    Result,
    Set,
    SetMany,
    Status,
)
from raftcache.cluster.txn import coordinator
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import do, done, leave_open, settled


def test_writes_in_several_groups_are_seen_together(stage: Stage) -> None:
    keys = [stage.key_of(group) for group in range(stage.slots.groups)]
    result = done(stage, Atomic(tuple(Incr(key) for key in keys)), "n2")
    assert result.status is Status.OK
    assert [part.number for part in result.parts] == [1] * len(keys)
    for via in stage.cluster.names:
        assert [stage.read(key, via).value for key in keys] == [b"1"] * len(keys)
    stage.until(lambda: settled(stage))


def test_pairs_in_several_groups_are_all_new_or_none_is_written(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    assert done(stage, Atomic((SetMany(((one, b"1"), (two, b"2"))),))).status is Status.OK
    other = stage.key_of(0, 1)
    refused = done(stage, Atomic((SetMany(((other, b"1"), (two, b"3")), only_new=True),)))
    assert refused.status is Status.PRECONDITION_FAILED
    assert stage.read(other).status is Status.NOT_FOUND
    assert stage.read(two).value == b"2"


def test_a_watched_key_of_another_group_that_has_changed_prevents_everything(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    stage.write(Set(one, b"1"))
    version = stage.read(one).version
    stage.write(Set(one, b"2"))
    refused = done(stage, Atomic((Set(two, b"x"),), watched=((one, version),)))
    assert (refused.status, refused.parts) == (Status.PRECONDITION_FAILED, ())
    assert stage.read(two).status is Status.NOT_FOUND


def test_a_repetition_with_the_same_session_gets_the_first_answer(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    op = Once(b"session", 0, Atomic((Incr(one), Incr(two, 5))))
    first, second = do(stage, op, "n1"), do(stage, op, "n2")
    stage.until(lambda: bool(first) and bool(second))
    again = done(stage, op, "n3")
    for result in (first[0], second[0], again):
        assert [part.number for part in result.parts] == [1, 5]
    assert (stage.read(one).value, stage.read(two).value) == (b"1", b"5")


@pytest.mark.parametrize("seed", range(3))
def test_the_sum_of_accounts_never_changes(seed: int, stage: Stage) -> None:
    """Transfers between accounts of all groups, by all nodes at once, while others add them up."""
    draw = random.Random(seed)
    accounts = [stage.key_of(group, n) for group in range(stage.slots.groups) for n in range(2)]
    assert done(stage, Atomic(tuple(Set(key, b"100") for key in accounts))).status is Status.OK
    transfers, sums = [], []
    for _ in range(100):
        source, target = draw.sample(accounts, 2)
        amount = draw.randrange(1, 10)
        via = draw.choice(stage.cluster.names)
        transfers.append(do(stage, Atomic((Incr(source, -amount), Incr(target, amount))), via))
        if draw.random() < 0.3:
            sums.append(do(stage, Atomic(tuple(Get(key) for key in accounts)), via))
        if draw.random() < 0.3:
            stage.wait(draw.random() * 0.01)
    stage.until(lambda: all(transfers) and all(sums))
    assert {result.status for (result,) in transfers} == {Status.OK}
    for (result,) in sums:
        assert sum(int(part.value or b"0") for part in result.parts) == 100 * len(accounts)
    stage.until(lambda: settled(stage))


@pytest.mark.parametrize("seed", range(3))
def test_reads_of_several_groups_are_of_one_moment(seed: int, stage: Stage) -> None:
    """A token is always at one place, wherever it is taken; and nothing stays locked for who looks
    at it."""
    draw = random.Random(seed)
    places = [stage.key_of(group) for group in range(stage.slots.groups)]
    at = draw.choice(places)
    stage.write(Set(at, b"token"))
    for _ in range(60):
        source, at = at, draw.choice(places)
        moved = do(stage, Atomic((Delete(source), Set(at, b"token"))), draw.choice(["n1", "n2"]))
        reads: list[list[Result]] = []
        while not moved:
            reads.append(do(stage, Atomic(tuple(Get(key) for key in places)), "n3"))
            stage.wait(draw.random() * 0.004)
        stage.until(partial(all, reads))
        for (result,) in reads:
            assert [part.value for part in result.parts].count(b"token") == 1


def test_reads_that_are_not_answered_have_surely_changed_nothing(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even if they always met writes, and then took locks. (Found by the simulator.)"""
    monkeypatch.setattr(coordinator, "READ_ATTEMPTS", 0)
    monkeypatch.setattr(coordinator, "buggify", lambda name: name == "reads meet a write")
    one, two = stage.key_of(0), stage.key_of(1)
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    result = do(stage, Atomic((Get(one), Get(two))), "n1")
    stage.until(lambda: bool(stage.node("n2").replicas[0].machine.participant.prepared))
    for name in ("n2", "n3"):
        stage.cluster.crash(name, power=False)
    stage.until(lambda: bool(result))
    assert result[0].status is Status.UNAVAILABLE


def test_who_asks_for_a_key_of_a_transaction_waits_for_its_end(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    stage.write(Set(one, b"1"))
    leader = stage.cluster.nodes[stage.leader(0)]
    result = do(stage, Atomic((Incr(one), Set(two, b"x"))))
    stage.until(lambda: bool(leader.replicas[0].machine.participant.locks))
    write = leader.write(Incr(one), leader.now() + 5.0)
    read = leader.read(one, leader.now() + 5.0)
    assert stage.result(write).number == 3
    assert stage.result(read).value in (b"2", b"3")
    assert result[0].status is Status.OK


def test_what_a_dead_node_has_left_is_ended_by_the_leaders(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    do(stage, Atomic((Incr(one), Incr(two))), "n1")
    stage.until(lambda: bool(stage.node("n2").replicas[0].machine.participant.prepared))
    stage.cluster.crash("n1", power=False)
    values = {stage.read(key, "n2").value for key in (one, two)}
    assert len(values) == 1  # both or none
    stage.until(lambda: settled(stage))


def test_a_group_forgets_what_the_others_have_forgotten_before(stage: Stage) -> None:
    """Its coordinator has died in between."""
    until_ms = stage.node().replicas[0].clock.now_ms() + 500
    groups, part = ((0, until_ms), (1, until_ms)), Atomic((Set(stage.key_of(0), b"x"),))
    assert stage.ask(Prepare(b"t" * 16, groups, until_ms, part), 0).status is Status.OK
    assert stage.ask(Decide(b"t" * 16, until_ms, commit=True), 0).status is Status.OK
    assert not settled(stage)
    stage.until(lambda: settled(stage))
    assert stage.read(stage.key_of(0)).value == b"x"


def test_transactions_of_a_dead_node_do_not_follow_one_another(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    stage.wait(0.5)
    for _ in range(20):
        do(stage, Atomic((Incr(one), Incr(two))), "n1")
    stage.wait(0.02)  # now many wait for the locks of others
    stage.cluster.crash("n1", power=False)
    assert done(stage, Atomic((Incr(one), Incr(two))), "n2").status is Status.OK  # within 5 s


def test_keys_of_unfinished_transactions_are_counted_and_cleared(stage: Stage) -> None:
    one, two = stage.key_of(0), stage.key_of(1)
    leader = stage.cluster.nodes[stage.leader(0)]
    result = do(stage, Atomic((Set(one, b"1"), Set(two, b"2"))))
    stage.until(lambda: bool(leader.replicas[0].machine.participant.locks))
    assert stage.ask(Count(), 0).number == 1
    assert result[0].status is Status.OK
    result = do(stage, Atomic((Set(one, b"3"), Set(two, b"4"))))
    stage.until(lambda: bool(leader.replicas[0].machine.participant.locks))
    assert stage.ask(Clear(), 0).status is Status.OK
    assert stage.read(one).status is Status.NOT_FOUND
    stage.until(lambda: settled(stage))


def test_only_what_concerns_locked_keys_waits(stage: Stage) -> None:
    locked, free = leave_open(stage), stage.key_of(0, 1)
    node = stage.node("n1")
    deadline = node.now() + 4.0
    waits = [node.write(Set(locked, b"second"), deadline), node.read(locked, deadline)]
    assert stage.result(node.write(Set(free, b"1"), deadline)).status is Status.CREATED
    more = [node.read(locked, deadline), node.read(free, deadline)]
    assert stage.result(more[1]).value == b"1"
    results = [stage.result(each) for each in (*waits, more[0])]
    assert {result.status for result in results} <= {Status.UNAVAILABLE, Status.UNKNOWN}


@pytest.mark.parametrize("timeout_s", [0.3, 2.5])
@pytest.mark.parametrize("via", ["n1", "n2"])
def test_a_write_that_was_given_up_does_not_come_back(
    stage: Stage, via: str, timeout_s: float
) -> None:
    """Its time ends while it waits for a locked key, at the leader or sent there."""
    locked = leave_open(stage)
    refused = stage.write(Set(locked, b"late"), via, timeout_s)
    assert refused.status is Status.UNAVAILABLE or (
        via == "n2" and refused.status is Status.UNKNOWN
    )
    for node in stage.cluster.nodes.values():
        node.peers.groups[1] = node.replicas[1].raft.on_message
    stage.until(lambda: settled(stage), 20.0)
    assert stage.read(locked).value in (None, b"first")


@pytest.mark.parametrize("keys", [(0,), (0, 1)])
def test_what_comes_when_its_time_is_over_is_surely_not_applied(
    stage: Stage, keys: tuple[int, ...]
) -> None:
    """It has waited before it was submitted."""
    node, names = stage.node(), [stage.key_of(group) for group in keys]
    one = Atomic(tuple(Incr(name) for name in names))
    for submit, ops in (node.submit, tuple(one.ops)), (node.atomically, one):
        results: list[Result] = []
        submit(ops, node.now() - 0.001, results.extend)  # type: ignore[arg-type, operator]
        stage.until(lambda results=results: bool(results))
        assert {each.status for each in results} == {Status.UNAVAILABLE}
    stage.wait(1.0)
    assert [stage.read(name).status for name in names] == [Status.NOT_FOUND] * len(names)
