"""Definite results for cross-group transactions during a failover, in virtual time."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from raftcache.cache.command_batch import Results
from raftcache.cache.engine import vote_receipts
from raftcache.cache.engine.participant import MAX_AHEAD_MS
from raftcache.cache.ops import (
    Atomic,
    Fence,
    Get,
    Idempotent,
    Incr,
    Move,
    Prepare,
    Result,
    Set,
    Status,
)
from raftcache.cluster.batches import Batch
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing import forwarder
from raftcache.cluster.txn import coordinator
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime import coroutines
from tests.support.cluster.busy import also_busy_nightly
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import (
    run_transaction,
    start_transaction,
    transactions_settled,
)
from tests.support.resp.simulated_client import Client, front_end

BOTH = "redis.call('INCR',KEYS[1]);return(redis.call('INCR',KEYS[2]))"
UNDECLARED = "redis.call('INCR',KEYS[1]);return(redis.call('INCR',ARGV[1]))"
READ = "return(redis.call('EXISTS',KEYS[1],KEYS[2]))"
PIPELINES = {
    "MULTI|INCR a|RPUSH b x|EXEC": "+OK +QUEUED +QUEUED *2 :1 :1",
    "WATCH a|MULTI|INCR a|INCR b|EXEC": "+OK +OK +QUEUED +QUEUED *2 :1 :1",
    "MULTI|INCR c|MSET a 1 b 1|INCR b|EXEC": "+OK +QUEUED +QUEUED +QUEUED *3 :1 +OK :2",
    "MSET a 1 b 1": "+OK",
    "MSETNX a 1 b 1": ":1",
    "GET a|MSET a 0 b 5|INCR a|INCR c|DEL b c": "$-1 +OK :1 :1 :2",
    "MSET a 1 b 1|MSETNX b 2 c 2|DEL b c|MSETNX c 3|MSET a 1 b 1": "+OK :0 :1 :1 +OK",
    "INCR b|RENAME b a": ":1 +OK",
    f"EVAL {BOTH} 2 a b": ":1",
    f"EVAL {UNDECLARED} 1 a b": ":1",
    f"EVAL_RO {READ} 2 a b|MSET a 0 b 0|EVAL {BOTH} 2 a b|EVAL_RO {READ} 2 a b": ":0 +OK :1 :2",
}
"""Commands that leave ``a`` at 1, and their replies. ``b`` is not in the group of the others."""


def increments(stage: Stage, number: int = 0) -> Atomic:
    return Atomic(tuple(Incr(stage.key_of(group, number)) for group in (0, 1)))


def numbers(result: Result) -> list[int]:
    assert result.status is Status.OK
    return [part.number for part in result.parts]


def start_clients(stage: Stage, via: str, native: bool) -> Callable[[], None]:
    """Start every kind of transaction, and return a function that checks the results."""
    server = front_end(stage, via, native)
    clients = []
    for number, pipeline in enumerate(PIPELINES, start=10):
        keys = {"a": (0, number), "b": (1, number), "c": (0, number + 20)}
        commands = [
            tuple(stage.key_of(*keys[x]) if x in keys else x for x in command.split())
            for command in pipeline.split("|")
        ]
        clients.append((Client(stage, via, server), pipeline, stage.key_of(0, number)))
        clients[-1][0].send(*commands)
    ops = increments(stage), Idempotent(b"key", 1, increments(stage, 1))
    batches = [start_transaction(stage, op, via) for op in ops]

    def check() -> None:
        for client, pipeline, _ in clients:
            replies = b"".join(client.replies(pipeline.count("|") + 1))
            assert replies.decode().split() == PIPELINES[pipeline].split(), pipeline
        stage.until(lambda: all(batches))
        assert [numbers(result) for (result,) in batches] == [[1, 1], [1, 1]]
        assert {stage.read(key, via).value for _, _, key in clients} == {b"1"}

    return check


def withhold_replies(stage: Stage) -> None:
    """Make the sequencer execute forwarded batches without replying."""
    node = stage.node(stage.leader(0))

    def submit(batch: Batch) -> None:
        batch.attempt_ended = lambda *_: None
        node.sequencer.submit(batch)

    node.router.forwarder.to_sequencer = submit


def withhold_prepares(stage: Stage, name: str, group: int) -> list[Callable[[], None]]:
    """Keep a node from sending ``Prepare`` to ``group``. Each returned callback sends one."""
    router = stage.node(name).router
    held = list[Callable[[], None]]()
    original = router.submit

    def submit(context: RequestContext, ops: Any, *args: Any, **options: Any) -> None:
        if type(ops[0]) is Prepare and options["group"] == group:
            held.append(lambda: original(context, ops, *args, **options))
        else:
            original(context, ops, *args, **options)

    router.submit = submit
    return held


def after_lost_reply(stage: Stage, *ops: Atomic) -> list[Result]:
    """Return the results of a pipeline whose sequencer fails just before its reply."""
    node = stage.node(stage.followers(0)[0])
    results = list[Result]()
    withhold_replies(stage)
    node.sequence(RequestContext(node.now() + 5.0), ops, results.extend)
    stage.wait(0.2)
    stage.isolate(stage.leader(0))
    stage.until(lambda: bool(results))
    return results


@pytest.mark.slow
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("size", [3, 5])
def test_resolver_recovers_replies_of_committed_transactions(native: bool, size: int) -> None:
    stage = Stage(size=size, replication=3)
    via = min(stage.followers(0), key=lambda name: 0 in stage.node(name).replicas)
    assert (0 in stage.node(via).replicas) == (size == 3)
    withhold_replies(stage)
    check = start_clients(stage, via, native)
    stage.wait(0.3)
    assert stage.read(stage.key_of(0), via).value == b"1"
    stage.isolate(stage.leader(0))
    check()


@pytest.mark.parametrize("group", [0, 1])
@pytest.mark.parametrize("votes", [0, 1, 6])
@pytest.mark.parametrize("fault", ["kill", "freeze", "partition"])
def test_failover_is_invisible(stage: Stage, group: int, votes: int, fault: str) -> None:
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    victim = stage.leader(group)
    check = start_clients(stage, "n3", True)
    receipts = stage.node(victim).replicas[group].machine.participant.vote_receipts
    stage.until(lambda: len(receipts.table) >= votes)
    if fault == "kill":
        stage.cluster.crash(victim, power=False)
    elif fault == "freeze":
        stage.node(victim).process.pause()
    else:
        stage.isolate(victim)
    check()


def test_fence_rejects_delayed_prepare_of_former_sequencer(stage: Stage) -> None:
    stage.lead(0, "n1")
    held = [withhold_prepares(stage, "n1", group) for group in (0, 1)]
    results = start_transaction(stage, increments(stage), "n3")
    stage.until(lambda: all(held))
    stage.node("n1").process.pause()
    stage.until(lambda: bool(results) and transactions_settled(stage))
    assert numbers(results[0]) == [1, 1]
    stage.node("n1").process.resume(timers_last=True)
    for (send,) in held:
        send()
    stage.wait(1.0)
    assert stage.node("n1").transactions.fence
    assert [stage.read(stage.key_of(group)).value for group in (0, 1)] == [b"1", b"1"]


def test_resolver_repeats_transaction_that_lacks_a_vote(stage: Stage) -> None:
    withhold_prepares(stage, stage.leader(0), 1)
    assert [*map(numbers, after_lost_reply(stage, increments(stage)))] == [[1, 1]]


def test_resolver_keeps_rejection_that_precedes_a_commit(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.set(one, b"text")
    results = after_lost_reply(stage, increments(stage), Atomic((Set(one, b"5"), Set(two, b"5"))))
    assert [each.status for each in results] == [Status.NOT_AN_INTEGER, Status.OK]


def test_resolver_recovers_single_group_transaction_of_a_pipeline(stage: Stage) -> None:
    results = after_lost_reply(stage, increments(stage), Atomic((Incr(stage.key_of(1)),)))
    assert [*map(numbers, results)] == [[1, 1], [2]]


def test_resolver_reports_unknown_after_receipts_were_discarded(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vote_receipts, "MAX_BYTES", 0)
    assert after_lost_reply(stage, increments(stage)) == [Result(Status.UNKNOWN)]


def test_oversized_reply_affects_no_other_transaction_of_its_epoch(stage: Stage) -> None:
    large = stage.key_of(1, 1)
    ops = increments(stage).ops
    stage.set(large, bytes(vote_receipts.MAX_RESULT_BYTES + 1))
    first, second = after_lost_reply(stage, Atomic((*ops, Get(large)), True), Atomic(ops, True))
    assert (first.status, numbers(second)) == (Status.UNKNOWN, [2, 2])


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_missing_vote_is_resolved(stage: Stage, monkeypatch: pytest.MonkeyPatch, via: str) -> None:
    stage.lead(0, "n1")
    monkeypatch.setattr(coordinator, "buggify", lambda name: name == "vote reply lost")
    assert numbers(run_transaction(stage, increments(stage), via)) == [1, 1]


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_missing_vote_is_awaited_until_the_deadline(stage: Stage, via: str) -> None:
    stage.lead(0, "n1")
    node = stage.node(via)
    results = list[Result]()
    for each in stage.cluster.nodes.values():
        each.peers.groups[1] = lambda *message: None
    node.atomically(RequestContext(node.now() + 20.0), increments(stage), results.extend)
    stage.until(lambda: node.router.leaders.no_leader_expected(1))
    stage.wait(0.5)
    for each in stage.cluster.nodes.values():
        each.peers.groups[1] = each.replicas[1].raft.on_message
    stage.until(lambda: bool(results))
    assert numbers(results[0]) == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("last", [("PING",), ("EVAL", "return 1", "0")])
def test_large_transaction_survives_failover(stage: Stage, last: tuple[str, ...]) -> None:
    count = MAX_ATOMIC_OPERATIONS + 1
    client = Client(stage, stage.followers(0)[0])
    participant = stage.node(stage.leader(0)).replicas[0].machine.participant
    withhold_replies(stage)
    client.send(("MULTI",), *(("INCR", f"k{number}") for number in range(count)), last)
    client.replies(count + 2)
    client.send(("EXEC",))
    stage.until(lambda: len(participant.prepared) > 1)
    stage.isolate(stage.leader(0))
    assert client.replies(1)[0].split()[1:-1] == [b":1"] * count


def test_resolved_transactions_publish_their_messages(stage: Stage) -> None:
    client = Client(stage, stage.followers(0)[0])
    subscriber = client.another()
    one = stage.key_of(0)
    two = stage.key_of(1)
    subscriber.pipeline(("SUBSCRIBE", "done"))
    withhold_replies(stage)
    client.send(("MULTI",), ("INCR", one), ("INCR", two), ("PUBLISH", "done", "multi"), ("EXEC",))
    client.another().send(("EVAL", f"redis.call('PUBLISH','done','script');{BOTH}", "2", one, two))
    stage.wait(0.2)
    stage.cluster.crash(stage.leader(0), power=False)
    assert {each.split()[-1] for each in subscriber.replies(2)} == {b"multi", b"script"}


def test_coordinator_gets_results_after_recovery_has_finished(stage: Stage) -> None:
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    node = stage.node("n3")
    results = list[Result]()
    on_reply, node.router.forwarder.on_reply = node.router.forwarder.on_reply, lambda *_: None
    node.transactions.begin(RequestContext(node.now() + 5.0), increments(stage), results.extend)
    stage.until(lambda: not transactions_settled(stage))
    stage.until(lambda: transactions_settled(stage))
    node.router.forwarder.on_reply = on_reply
    for name in ("n1", "n2"):
        node.router.on_down(name)
    stage.until(lambda: bool(results))
    assert numbers(results[0]) == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_pipelines_apply_once_and_in_order_while_fences_race_with_votes(seed: int) -> None:
    stage = Stage(groups=3)
    rng = random.Random(seed)
    length = 12
    pending: list[list[Result]] = []
    for number, via in enumerate(stage.cluster.names * 3):
        keys = tuple(stage.key_of(group, number) for group in rng.sample(range(3), 2))
        writes = tuple(map(Incr, keys))
        kinds = (
            Atomic(writes),
            Atomic(writes, True),
            Atomic((*writes, Move(*keys, copy=True)), True),
        )
        pending.append([])
        node = stage.node(via)
        node.sequence(
            RequestContext(node.now() + 5.0), rng.choices(kinds, k=length), pending[-1].extend
        )
    for _ in range(20):
        stage.wait(rng.uniform(0.0, 0.02))
        stage.node(rng.choice(stage.followers(0))).router.forwarder.on_down(stage.leader(0))
    stage.until(lambda: all(pending))
    assert stage.node().replicas[0].machine.participant.vote_receipts.fence
    for results in pending:
        assert [numbers(each)[:2] for each in results] == [[n, n] for n in range(1, length + 1)]


def test_resolver_recovers_large_jobs_moved_across_groups(stage: Stage) -> None:
    client = Client(stage, stage.followers(0)[0])
    job = bytes(1024 * 1024)
    source = stage.key_of(0)
    target = stage.key_of(1)
    workers = [client, client.another()]
    client.pipeline(("RPUSH", source, job, job, "last"))
    withhold_replies(stage)
    for worker in workers:
        worker.send(("LMOVE", source, target, "LEFT", "LEFT"))
    stage.wait(0.5)
    assert client.another().pipeline(("LLEN", target)) == [b":2\r\n"]
    stage.isolate(stage.leader(0))
    assert [worker.replies(1)[0][:10] for worker in workers] == [b"$1048576\r\n"] * 2
    assert client.pipeline(("LLEN", target)) == [b":2\r\n"]


def test_vote_receipts_outlast_a_burst_of_large_results(stage: Stage) -> None:
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    stage.set(large := stage.key_of(1, 2), bytes(200_000))
    withhold_replies(stage)
    results = start_transaction(stage, increments(stage), "n3")
    node = stage.node("n3")
    burst = []
    op = Atomic((*increments(stage, 1).ops, Get(large)))
    node.sequence(RequestContext(node.now() + 5.0), [op] * 15, burst.extend, group=1)
    stage.until(lambda: bool(burst))
    stage.isolate("n1")
    stage.until(lambda: bool(results))
    assert numbers(results[0]) == [1, 1]
    stage.wait(vote_receipts.RECENT_MS / 1000)
    stage.set(large, b"", "n3")
    participant = stage.node(stage.leader(1)).replicas[1].machine.participant
    assert participant.vote_receipts.bytes <= vote_receipts.TARGET_BYTES


@pytest.mark.parametrize("withheld", [(), (0,), (1,), (0, 1)])
def test_resolver_does_not_wait_for_unrelated_group(withheld: tuple[int, ...]) -> None:
    stage = Stage(groups=3)
    for node in stage.cluster.nodes.values():
        node.peers.groups[2] = lambda *message: None
    for group in withheld:
        withhold_prepares(stage, stage.leader(0), group)
    assert [*map(numbers, after_lost_reply(stage, increments(stage)))] == [[1, 1]]


@pytest.mark.parametrize("is_script", [False, True])
def test_resolver_waits_for_undeclared_voter(is_script: bool) -> None:
    stage = Stage(groups=3)
    stage.lead(0, "n1")
    stage.lead(2, "n1")
    client = Client(stage, "n2")
    one, two, three = map(stage.key_of, range(3))
    withhold_replies(stage)
    if is_script:
        client.send(("EVAL", "return redis.call('INCR',ARGV[1])", "2", one, two, three))
    else:  # another node's transaction adds a group to the epoch
        sequencer = stage.node("n1").sequencer
        sequencer._may_start_epoch = lambda: len(sequencer._pipelines) > 1
        client.send(("MULTI",), ("INCR", one), ("INCR", two), ("EXEC",))
        start_transaction(stage, Atomic((Incr(stage.key_of(0, 1)), Incr(three)), True), "n3")
    stage.wait(0.2)
    assert stage.read(three).value == b"1"
    (proposer := stage.node("n1").replicas[2].proposer).pause()
    stage.node("n1").router.forwarder.to_sequencer = stage.node("n1").sequencer.submit
    stage.node("n2").router.forwarder.on_down("n1")
    stage.wait(0.3)
    proposer.resume()
    assert client.replies(1 if is_script else 4)[-1].endswith(b":1\r\n")


def test_missing_vote_is_resolved_after_large_results(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stage.node(stage.followers(0)[0])
    results = list[Result]()
    key = stage.key_of(0, 1)
    stage.set(key, bytes(100))
    monkeypatch.setattr(forwarder, "MAX_CHUNK_BYTES", 99)
    monkeypatch.setattr(coordinator, "buggify", lambda name: name == "vote reply lost")
    read = Atomic((Get(key),), watched=((key, stage.read(key).version),))
    node.sequence(RequestContext(node.now() + 5.0), (read, increments(stage)), results.extend)
    stage.until(lambda: bool(results))
    assert (results[0].parts[0].value, numbers(results[1])) == (bytes(100), [1, 1])


@pytest.mark.parametrize("cause", [Status.PRECONDITION_FAILED, Status.OUT_OF_MEMORY])
def test_resolver_reports_rejection_whose_reply_was_lost(cause: Status) -> None:
    stage = Stage(max_memory="2mb", policy="noeviction")
    one = stage.key_of(0)
    two = stage.key_of(1)
    watched = ((two, stage.set(two, b"old").version),)
    if cause is Status.PRECONDITION_FAILED:
        stage.set(two, b"new")
    else:
        for number in range(1, 12):
            stage.set(stage.key_of(1, number), bytes(100_000))
    op = Atomic((Incr(one), Set(two, bytes(150_000))), watched=watched)
    via = stage.followers(0)[0]
    assert [each.status for each in after_lost_reply(stage, op)] == [cause]
    assert stage.read(one, via).status is Status.NOT_FOUND


def test_fence_in_the_far_future_blocks_no_transaction(stage: Stage) -> None:
    stage.submit(Fence(2**62, 2**62), 1)
    for count, via in enumerate(stage.cluster.names, start=1):
        assert numbers(run_transaction(stage, increments(stage), via)) == [count, count]


@pytest.mark.parametrize(("timeout_s", "status"), [(0.2, Status.UNAVAILABLE), (1.0, Status.OK)])
def test_resolver_retries_only_with_enough_time(
    stage: Stage, timeout_s: float, status: Status
) -> None:
    leader = stage.node(stage.leader(0))
    node = stage.node(stage.followers(0)[0])

    def fail_once(batch: Batch) -> None:
        leader.router.forwarder.to_sequencer = leader.sequencer.submit
        batch.end_attempt(ProposalOutcome.UNKNOWN)

    leader.router.forwarder.to_sequencer = fail_once
    results = list[Result]()
    node.sequence(RequestContext(node.now() + timeout_s), (increments(stage),), results.extend)
    stage.until(lambda: bool(results))
    assert results[0].status is status


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_missing_vote_is_awaited_while_disks_are_full(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, via: str
) -> None:
    stage.lead(0, "n1")
    node = stage.node(via)
    results = list[Result]()
    with monkeypatch.context() as full:

        def buggify(name: str) -> bool:
            if name == "vote reply lost":
                full.setattr(Replica, "submit", lambda _, x: x.end_attempt(ProposalOutcome.FULL))
            return name == "vote reply lost"

        full.setattr(coordinator, "buggify", buggify)
        node.atomically(RequestContext(node.now() + 5.0), increments(stage), results.extend)
        stage.wait(0.5)
    stage.until(lambda: bool(results))
    assert numbers(results[0]) == [1, 1]


@also_busy_nightly
def test_lost_vote_of_a_group_with_an_unknown_clock_is_resolved() -> None:
    stage = Stage(size=4, replication=3)
    stage.wait(coordinator.LIFETIME_MS / 1000 + 1)
    stage.write(Set(stage.key_of(1, 1), b"advances the clock"))
    (name,) = [x for x in stage.cluster.names if 1 not in stage.node(x).replicas]
    stage.lead(0, name)
    router = stage.node(name).router
    lost = list[Prepare]()
    original = router.submit

    def submit(context: RequestContext, ops: Any, finish: Any, *args: Any, **options: Any) -> None:
        if type(ops[0]) is Prepare and options["group"] == 1 and not lost:
            lost.append(ops[0])
            router._runtime.call_soon(finish, [Result(Status.UNKNOWN)])
        else:
            original(context, ops, finish, *args, **options)

    router.submit = submit  # type: ignore[method-assign]
    assert numbers(run_transaction(stage, increments(stage), name)) == [1, 1]
    assert lost


def with_outdated_reading(remaining_ms: int) -> tuple[Stage, str]:
    """Return a sequencer whose voting deadlines in group 1 are only ``remaining_ms`` ahead."""
    stage = Stage(size=4, replication=3)
    stage.wait(coordinator.LIFETIME_MS / 1000 + 1)
    (name,) = [x for x in stage.cluster.names if 1 not in stage.node(x).replicas]
    stage.lead(0, name)
    node = stage.node(name)
    time_ms = stage.node(stage.leader(1)).replicas[1].clock.now_ms()
    node.transactions._clocks[1] = time_ms - coordinator.LIFETIME_MS + remaining_ms, node.now()
    return stage, name


def lose_vote(stage: Stage, name: str, resent_after_s: float) -> list[Result]:
    """Lose the reply with group 1's next yes vote, and add it to the returned list."""
    node = stage.node(name)
    lost = list[Result]()
    original = node.router._attempt_ended

    def attempt_ended(batch: Batch, outcome: ProposalOutcome, results: Results) -> None:
        is_vote = batch.group == 1 and type(batch.ops[0]) is Prepare
        if is_vote and results and results[0].status is Status.OK and not lost:
            lost.extend(results)
            node.runtime.call_later(
                resent_after_s, original, batch, ProposalOutcome.UNKNOWN, Results()
            )
        else:
            original(batch, outcome, results)

    node.router._attempt_ended = attempt_ended  # type: ignore[method-assign]
    return lost


@pytest.mark.slow
@pytest.mark.parametrize("resent_after_s", [0.6, 3.0])
@pytest.mark.parametrize(
    "pipeline",
    [
        "MULTI|INCR a|INCR b|EXEC",
        "WATCH a|MULTI|INCR a|INCR b|EXEC",
        f"EVAL {BOTH} 2 a b",
        f"EVAL {UNDECLARED} 1 a b",
    ],
)
def test_vote_resent_after_its_deadline_commits_once(pipeline: str, resent_after_s: float) -> None:
    """Recovery may commit the transaction, and the group forget it, before the vote is resent."""
    stage, name = with_outdated_reading(500)
    keys = {"a": stage.key_of(0), "b": stage.key_of(1)}
    lost = lose_vote(stage, name, resent_after_s)
    commands = [tuple(keys.get(x, x) for x in command.split()) for command in pipeline.split("|")]
    client = Client(stage, name)
    client.send(*commands)
    reply = client.replies(len(commands))[-1]
    assert lost
    assert reply.endswith(b":1\r\n") if resent_after_s < 1 else reply.startswith(b"-UNCERTAIN")
    assert [stage.read(key).value for key in keys.values()] == [b"1", b"1"]


@pytest.mark.slow
@also_busy_nightly
@pytest.mark.parametrize("remaining_ms", [-500, 500])
def test_transaction_renews_an_outdated_clock_reading(remaining_ms: int) -> None:
    stage, name = with_outdated_reading(remaining_ms)
    assert numbers(run_transaction(stage, increments(stage), name)) == [1, 1]
    stage.wait(1)
    lost = lose_vote(stage, name, 3.0)
    assert numbers(run_transaction(stage, increments(stage), name)) == [2, 2]
    assert lost


def test_vote_resent_before_its_deadline_is_valid_commits_once() -> None:
    """The resent request is rejected as too early, and the delayed original arrives in time."""
    stage, name = with_outdated_reading(MAX_AHEAD_MS + 300)
    node = stage.node(name)
    delayed = list[Prepare]()
    original = node.router._attempt_ended

    def attempt_ended(batch: Batch, outcome: ProposalOutcome, results: Results) -> None:
        if batch.group == 1 and type(op := batch.ops[0]) is Prepare and results and not delayed:
            delayed.append(op)
            batch.maybe_applied = True
            node.runtime.call_later(2.0, original, batch, outcome, results)
        else:
            original(batch, outcome, results)

    node.router._attempt_ended = attempt_ended  # type: ignore[method-assign]
    results = start_transaction(stage, increments(stage), name)
    stage.wait(0.5)
    assert stage.submit(delayed[0], 1, name).status is Status.OK
    transactions = stage.node(stage.leader(1)).transactions
    coroutines.start(transactions.recover(delayed[0].txn, delayed[0].groups))
    stage.until(lambda: bool(results))
    assert numbers(results[0]) == [1, 1]
