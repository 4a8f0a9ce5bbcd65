"""A group's vote on a conditional epoch."""

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.shares import EXCLUDED
from raftcache.cache.ops import (
    Append,
    Atomic,
    Condition,
    Decide,
    Effects,
    Forget,
    Get,
    Idempotent,
    Incr,
    Inspect,
    LogCommand,
    Match,
    Prepare,
    QueryVote,
    Set,
    Share,
    Status,
    TakeRefreshLease,
)
from raftcache.cache.result_views import Vote
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import snapshot_of

EXISTS = Condition(Match.EXISTS)
VOTERS = ((0, 1000), (1, 1000))


def session(name):
    return name, 0, bytes(16)


def request(ops, shares, txn=b"txn"):
    return Prepare(txn, VOTERS, 1000, Atomic(tuple(ops), independent=True), shares=tuple(shares))


EPOCH = request(
    [Set(b"a", b"1"), Set(b"b", b"1"), Set(b"c", b"1", condition=EXISTS), Incr(b"d"), Get(b"e")],
    [
        Share(0, 0, 1, session(b"s0")),
        Share(2, 1, 3, session(b"s2")),
        Share(5, 3, 5, session(b"s5")),
    ],
)
"""This group rejects member 2."""


@pytest.fixture(params=[False, True], ids=["python", "native"])
def machine(request):
    return Machine(shortcuts=request.param)


def apply(machine, op):
    return apply_command(machine, LogCommand(0, (), (op,)))[0]


def stored(machine):
    return {key for key in (b"a", b"b", b"c", b"d") if machine.reader.read(key).value}


def test_vote_rejects_only_the_failed_share(machine):
    vote = apply(machine, EPOCH)
    statuses = [part.status.name for part in vote.parts]
    assert statuses == ["CREATED", "ABORTED", "PRECONDITION_FAILED", "CREATED", "NOT_FOUND"]
    assert Vote(vote).rejected == Vote(apply(machine, QueryVote(b"txn", 1000))).rejected == (2,)
    assert apply(machine, EPOCH) == vote
    assert {*machine.participant.locks} == {b"a", b"d", b"e", "s0", "s5"}


@pytest.mark.parametrize("restores", [False, True])
def test_decision_drops_the_writes_and_sessions_of_rejected_members(machine, restores):
    apply(machine, EPOCH)
    if restores:
        machine = restore_machine(snapshot_of(machine))
    apply(machine, Decide(b"txn", 1000, True, (0, 2)))
    assert stored(machine) == {b"d"} and not machine.participant.locks
    assert machine.participant.bytes == 0
    assert Vote(apply(machine, QueryVote(b"txn", 1000))).rejected == (0, 2)
    records = [machine.sessions.check_retry(machine.cache, *x.session) for x in EPOCH.shares]
    assert [each and each.status for each in records] == [
        None,
        Status.PRECONDITION_FAILED,
        Status.OK,
    ]
    assert [part.status for part in records[2].parts] == [Status.CREATED, Status.NOT_FOUND]


def test_decision_notifies_only_of_committed_members(machine):
    apply(machine, replace(machine.settings, events="KA"))
    events = machine.cache.table.events = []
    apply(machine, EPOCH)
    apply(machine, Decide(b"txn", 1000, True, (0, 2)))
    assert {key for _, key in events} == {b"d"}


def test_decision_without_the_rejected_members_aborts(machine):
    apply(machine, EPOCH)
    apply(machine, Decide(b"txn", 1000, True))
    assert not stored(machine) and not machine.participant.prepared


def test_discarded_vote_reports_no_rejected_members(machine):
    for op in EPOCH, QueryVote(b"txn", 1000), Decide(b"txn", 1000, True, (2,)), Forget((b"txn",)):
        apply(machine, op)
    vote = apply(machine, QueryVote(b"txn", 1000, with_result=True))
    assert (vote.status, Vote(vote).rejected) == (Status.OK, None)


@pytest.mark.parametrize(
    "obstacle",
    [
        Prepare(b"other", VOTERS, 1000, Atomic((Get(b"a"),))),
        Prepare(b"other", VOTERS, 1000, Atomic((Get(b"z"),)), session=session(b"s0")),
        Idempotent(b"s0", 0, Set(b"z", b"1")),
        TakeRefreshLease(b"a", 0, 500),
    ],
    ids=["locked key", "locked session", "used session", "refresh lease"],
)
def test_vote_excludes_only_the_share_that_must_run_alone(machine, obstacle):
    apply(machine, obstacle)
    locks = dict(machine.participant.locks)
    leases = dict(machine.cache.refresh_leases.table)
    vote = apply(machine, EPOCH)
    assert (vote.parts[0], Vote(vote).rejected) == (EXCLUDED, (0, 2))
    apply(machine, Decide(b"txn", 1000, True, (0, 2)))
    assert stored(machine) == {b"d"}
    assert (machine.participant.locks, machine.cache.refresh_leases.table) == (locks, leases)


def test_independent_share_fails_only_if_a_watched_key_has_changed(machine):
    version = apply(machine, Set(b"text", b"x")).version
    ops = [Inspect(b"text"), Incr(b"text"), Incr(b"a"), Inspect(b"c"), Incr(b"b")]
    shares = [
        Share(0, 0, 3, None, True, ((b"text", version),)),
        Share(1, 3, 5, None, True, ((b"c", version),)),
    ]
    vote = apply(machine, request(ops, shares))
    assert (vote.parts[1].status, Vote(vote).rejected) == (Status.NOT_AN_INTEGER, (1,))
    apply(machine, Decide(b"txn", 1000, True, (1,)))
    assert stored(machine) == {b"a"}


@pytest.mark.parametrize(
    "op",
    [
        request([Get(b"a")], [Share(0, 0, 2)]),
        request([Get(b"a")], [Share(0, 0, 0), Share(1, 0, 1)]),
        request([Get(b"a"), Get(b"b")], [Share(0, 1, 2)]),
        request([Append(b"a", b"x", 9)], [Share(0, 0, 1)]),
        request([Get(b"a"), Get(b"b")], [Share(n, n, n + 1, session(b"s")) for n in (0, 1)]),
        replace(EPOCH, part=Effects(0, 0, None, 0)),
        replace(EPOCH, session=session(b"s")),
    ],
)
def test_malformed_shares_are_invalid(machine, op):
    assert apply(machine, op).status is Status.INVALID
    assert not machine.participant.prepared
