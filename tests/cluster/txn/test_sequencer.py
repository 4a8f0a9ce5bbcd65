"""The sequencer and its epochs, in virtual time."""

import pytest

from raftcache.cache.engine.fiber import wait
from raftcache.cache.engine.reply_limit import REPLY_TOO_LARGE
from raftcache.cache.ops import (
    Atomic,
    Condition,
    Delete,
    Eval,
    Get,
    Incr,
    Match,
    Result,
    Set,
    Status,
)
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn.coordinator import failed_part
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.runtime.counters import SequencerCounters
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import leave_prepared, run_transaction, start_transaction
from tests.support.resp.simulated_client import Client, front_end

both_paths = pytest.mark.parametrize("native", [False, True])


def increments(*keys: bytes) -> Atomic:
    return Atomic(tuple(map(Incr, keys)), independent=True)


def counters(stage: Stage) -> SequencerCounters:
    return stage.node(stage.leader(0)).sequencer.counters


def results_of(stage: Stage, *ops: Atomic) -> list[Result]:
    """Submit ``ops`` to the sequencer's node in one event-loop iteration."""
    pending = [start_transaction(stage, op, stage.leader(0)) for op in ops]
    stage.until(lambda: all(pending))
    return [result for (result,) in pending]


def silence(stage: Stage, group: int) -> None:
    """Drop all Raft messages of ``group``."""
    for node in stage.cluster.nodes.values():
        node.peers.groups[group] = lambda *message: None


def test_paused_sequencer_drops_transaction_that_its_sender_gave_up(stage: Stage) -> None:
    keys = (stage.key_of(0), stage.key_of(1))
    sequencer = stage.leader(0)
    via = stage.followers(0)[0]
    process = stage.node(sequencer).process
    process.pause()
    node = stage.node(via)
    future = node.batch(
        RequestContext(node.now() + 0.1), [Set(key, b"old") for key in keys], atomic=True
    )
    assert stage.result(future)[0].status is Status.UNKNOWN
    stage.wait(1.0)
    assert run_transaction(stage, Atomic((Set(keys[0], b"new"),)), via).status is Status.OK
    process.resume(timers_last=True)
    stage.wait(3.0)
    assert stage.read(keys[0], via).value == b"new"


def test_epoch_orders_transactions_of_all_nodes_identically_in_every_group(stage: Stage) -> None:
    op = increments(stage.key_of(0), stage.key_of(1))
    pending = [start_transaction(stage, op, via) for via in stage.cluster.names * 20]
    stage.until(lambda: all(pending))
    numbers = sorted([part.number for part in result.parts] for (result,) in pending)
    assert numbers == [[number, number] for number in range(1, 61)]
    assert counters(stage).epoch_transactions.total == 60
    assert counters(stage).epoch_transactions.count < 10
    assert counters(stage).aborted_epochs == 0


@pytest.mark.parametrize("same_keys", [False, True])
def test_epoch_overlaps_previous_one_only_if_their_keys_differ(
    stage: Stage, same_keys: bool
) -> None:
    stage.lead(0, "n1")
    stage.lead(1, "n1")
    node = stage.node("n1")
    results = list[Result]()
    first, second = (increments(stage.key_of(0, n), stage.key_of(1, n)) for n in (0, 1 - same_keys))

    def on_first(_: object) -> None:
        node.atomically(RequestContext(node.now() + 5.0), second, results.extend)

    entries = node.replicas[1].metrics.batch_operations
    before = entries.count
    node.atomically(RequestContext(node.now() + 5.0), first, on_first)
    stage.until(lambda: bool(results))
    assert results[0].status is Status.OK and counters(stage).aborted_epochs == 0
    assert entries.count - before == (3 if same_keys else 2)


def test_conditional_transaction_fails_without_affecting_others(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    blind = increments(one, two)
    conditional = Atomic((Incr(one), Set(two, b"x", condition=Condition(Match.ABSENT))))
    watching = Atomic(blind.ops, True, watched=((one, 0),))
    results = results_of(stage, blind, conditional, watching, blind)
    failed = Status.PRECONDITION_FAILED
    assert [result.status for result in results] == [Status.OK, failed, failed, Status.OK]
    assert (stage.read(one).value, stage.read(two).value) == (b"2", b"2")
    assert (counters(stage).unmerged, counters(stage).aborted_epochs) == (0, 0)


def test_failed_condition_of_a_delete_aborts_its_transaction(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    conditional = Atomic((Delete(one), Delete(two, condition=Condition(Match.ABSENT))))
    results = results_of(stage, increments(one, two), conditional)
    assert [result.status for result in results] == [Status.OK, Status.PRECONDITION_FAILED]
    assert stage.read(one).value == b"1"


def test_epoch_applies_reply_limit_to_each_transaction(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    large = stage.key_of(1, 1)
    stage.set(large, bytes(400))
    fits = Atomic((Incr(one), Get(large), Get(large)), True, (), 1000)
    exceeds = Atomic((Incr(one), Incr(two), *[Get(large)] * 3), True, (), 1000)
    first, rejected, last = results_of(stage, fits, exceeds, fits)
    assert (first.status, failed_part(rejected), last.status) == (
        Status.OK,
        REPLY_TOO_LARGE,
        Status.OK,
    )
    assert (stage.read(one).value, stage.read(two).value) == (b"2", None)


@also_busy
def test_expired_transaction_does_not_fail_its_epoch(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    op = increments(stage.key_of(0), stage.key_of(1))
    hurried: list[Result] = []
    node.atomically(RequestContext(node.now() + 1e-6), op, hurried.extend)
    assert results_of(stage, op)[0].status is Status.OK
    stage.until(lambda: bool(hurried))


def test_epoch_does_not_apply_transaction_long_after_its_timeout(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    replica = stage.node(stage.leader(1)).replicas[1]
    keys = (stage.key_of(0, 1), stage.key_of(1, 1))
    hurried = list[Result]()
    replica.proposer.pause()
    node.atomically(RequestContext(node.now() + 0.1), increments(*keys), hurried.extend)
    patient = start_transaction(
        stage, increments(stage.key_of(0), stage.key_of(1)), stage.leader(0)
    )
    stage.wait(0.7)
    replica.proposer.resume()
    stage.until(lambda: bool(patient))
    assert patient[0].status is Status.OK and hurried[0].status is not Status.OK
    assert [stage.read(key).value for key in keys] == [None, None]


@pytest.mark.parametrize("lost", [0, 2])
def test_transactions_survive_loss_of_another_group(lost: int) -> None:
    stage = Stage(groups=3)
    healthy = [stage.key_of(group) for group in range(3) if group != lost]
    silence(stage, lost)
    stage.wait(1.0)
    stranded = start_transaction(stage, increments(*healthy, stage.key_of(lost)))
    for via in stage.cluster.names:
        assert run_transaction(stage, increments(*healthy), via).status is Status.OK
    stage.until(lambda: bool(stranded), 6.0)
    assert stranded[0].status is Status.UNAVAILABLE
    assert [stage.read(key).value for key in healthy] == [b"3", b"3"]


@pytest.mark.parametrize("busy", [0, 2])
def test_large_command_delays_only_transactions_on_its_group(busy: int) -> None:
    stage = Stage(groups=3)
    node = stage.node(stage.leader(0))
    leader = stage.node(stage.leader(busy))
    one = stage.key_of(1)
    two = stage.key_of(2 - busy)
    delayed = stage.key_of(busy)
    duration_s = node.router.limits.default_timeout + 2.0

    def run_script(op: Eval, overlay: Overlay) -> Result:
        wait(lambda finish: leader.runtime.call_later(duration_s, finish, None))
        return overlay.evaluate(Incr(op.key))

    leader.redis.run_script = run_script
    large = list[Result]()
    waiting = list[Result]()
    leader.submit(
        RequestContext(leader.now() + 1.0, extensible=True), (Eval(delayed, b""),), large.extend
    )
    stage.wait(0.01)
    node.atomically(
        RequestContext(node.now() + 2.0, extensible=True), increments(one, delayed), waiting.extend
    )
    for _ in range(20):  # the first shares an epoch with the delayed transaction
        assert run_transaction(stage, increments(one, two)).status is Status.OK
    assert stage.read(one).value == b"20"
    assert not large and not waiting
    stage.until(lambda: bool(waiting), 2 * duration_s)
    assert [part.number for part in waiting[0].parts] == [21, 2]


def test_unacknowledged_decision_delays_only_transactions_on_its_group() -> None:
    stage = Stage(groups=3)
    stage.lead(0, "n1")
    one, two, delayed = (stage.key_of(group) for group in range(3))
    replica = stage.node(stage.leader(2)).replicas[2]
    node = stage.node("n1")
    node.atomically(
        RequestContext(node.now() + 5.0),
        increments(one, delayed),
        lambda _: replica.proposer.pause(),
    )
    stage.until(lambda: bool(replica.machine.participant.locks))
    stage.wait(0.3)
    first = start_transaction(stage, increments(one, stage.key_of(2, 1)))
    assert run_transaction(stage, increments(one, two)).status is Status.OK
    assert not first and counters(stage).unmerged == 0
    replica.proposer.resume()
    stage.until(lambda: bool(first))
    assert first[0].parts[0].number == 3


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_collection_commands_are_not_starved_by_epochs(stage: Stage, via: str) -> None:
    stage.lead(0, "n1")
    stage.lead(1, "n1")
    node = stage.node("n1")
    one = stage.key_of(0)
    push = operation_for(COMMANDS_BY_NAME["rpush"], (one, b"x"))
    op = Atomic((push, Incr(stage.key_of(1))), True)

    def repeat(_: object = None) -> None:
        node.atomically(RequestContext(node.now() + 5.0), op, repeat)

    repeat()
    epochs = counters(stage).epoch_transactions
    for _ in range(5):
        before = epochs.count
        assert stage.write(push, via).status is Status.OK
        assert epochs.count - before < 8


def test_crash_of_sequencer_is_reported_as_unknown_outcome(stage: Stage) -> None:
    stage.lead(0, "n2")
    one = stage.key_of(0)
    two = stage.key_of(1)
    result = start_transaction(stage, increments(one, two), "n1")
    stage.until(lambda: bool(stage.node("n2").replicas[0].machine.participant.prepared))
    stage.cluster.crash("n2", power=False)
    stage.until(lambda: bool(result))
    assert result[0].status in (Status.UNKNOWN, Status.OK)
    assert stage.read(one).value == stage.read(two).value


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_single_key_commands_are_not_starved_by_epochs(stage: Stage, via: str) -> None:
    stage.lead(0, "n1")
    stage.lead(1, "n1")
    node = stage.node("n1")
    one = stage.key_of(0)
    op = Atomic((Incr(one), Incr(stage.key_of(1)), Set(stage.key_of(0, 1), bytes(70_000))), True)

    def repeat(_: object = None) -> None:
        node.atomically(RequestContext(node.now() + 5.0), op, repeat)

    repeat()
    epochs = counters(stage).epoch_transactions
    for _ in range(5):
        before = epochs.count
        assert stage.write(Incr(one), via).status <= Status.CREATED
        assert stage.read(one, via).status is Status.OK
        assert epochs.count - before < 8


@both_paths
def test_pipeline_of_transactions_and_plain_commands_is_one_epoch(native: bool) -> None:
    stage = Stage(native=native)
    client = Client(stage, "n2", front_end(stage, "n2", native))
    one = stage.key_of(0)
    two = stage.key_of(1)
    client.pipeline(("GET", one))
    replies = client.pipeline(
        ("MSET", one, "1", two, "x"),
        ("INCR", one),
        *[("MULTI",), ("INCR", one), ("INCR", two), ("MGET", one, two), ("EXEC",)],
        ("SET", two, "y", "NX"),
        ("DEL", one, two, one),
        ("GET", two),
    )
    assert replies[:2] + replies[6:] == [
        b"+OK\r\n",
        b":2\r\n",
        b"*3\r\n:3\r\n-ERR value is not an integer or out of range\r\n*2\r\n$1\r\n3\r\n$1\r\nx\r\n",
        b"$-1\r\n",
        b":2\r\n",
        b"$-1\r\n",
    ]
    epochs = counters(stage).epoch_transactions
    assert (epochs.count, epochs.total) == (1, 6)


@pytest.mark.slow
@both_paths
def test_pipeline_keeps_order_when_its_epoch_runs_out_of_memory(native: bool) -> None:
    stage = Stage(native=native, policy="noeviction")
    client = Client(stage, "n2", front_end(stage, "n2", native))
    one = stage.key_of(0)
    two = stage.key_of(1)
    assert client.pipeline(("CONFIG", "SET", "maxmemory", "2mb")) == [b"+OK\r\n"]
    number = 1
    while stage.set(stage.key_of(1, number), bytes(20_000)).status is Status.CREATED:
        number += 1
    other = client.another()
    other.send(("MSET", stage.key_of(0, 1), "1", stage.key_of(1, number), bytes(50_000)))
    replies = client.pipeline(
        ("MSET", one, "1", stage.key_of(1, number), bytes(50_000)),
        ("INCR", one),
        ("DEL", one, stage.key_of(1, 1)),
        ("MSET", one, "5", two, "5"),
        ("INCR", one),
    )
    assert replies[0].startswith(b"-OOM") and other.replies(1)[0].startswith(b"-OOM")
    assert replies[1:] == [b":1\r\n", b":2\r\n", b"+OK\r\n", b":6\r\n"]


@both_paths
def test_client_does_not_wait_for_transaction_of_another_client(native: bool) -> None:
    stage = Stage(groups=3, native=native)
    client = Client(stage, "n2", front_end(stage, "n2", native))
    stranded = client.another()
    keys = [stage.key_of(group) for group in range(3)]
    for each in (client, stranded):
        each.pipeline(("GET", keys[0]))
    silence(stage, 2)
    stage.wait(1.0)
    stranded.send(("MSET", keys[0], "lost", keys[2], "lost"))
    assert client.pipeline(("MSET", keys[0], "1", keys[1], "1")) == [b"+OK\r\n"]
    assert not stranded.unread
    assert stranded.replies(1)[0].startswith(b"-CLUSTERDOWN")


@pytest.mark.slow
@both_paths
@pytest.mark.parametrize("count", [2, 600, 5000])
def test_del_across_groups_is_atomic(native: bool, count: int) -> None:
    stage = Stage(groups=3, native=native)
    client = Client(stage, "n2", front_end(stage, "n2", native))
    one, two, lost = (stage.key_of(group) for group in range(3))
    missing = [b"{%b}%d" % (one, number) for number in range(count - 2)]
    client.pipeline(("MSET", one, "1", two, "2"))
    assert client.pipeline(("UNLINK", one, *missing, two, one)) == [b":2\r\n"]
    client.pipeline(("SET", one, "1"))
    silence(stage, 2)
    stage.wait(3.0)
    assert client.pipeline(("DEL", one, *missing, lost))[0].startswith(b"-CLUSTERDOWN")
    assert client.pipeline(("GET", one)) == [b"$1\r\n1\r\n"]


@pytest.mark.slow
@both_paths
@pytest.mark.parametrize("via", ["n1", "n2"])
@pytest.mark.parametrize("writes", [False, True])
def test_mget_in_one_group_waits_as_a_whole_for_a_locked_key(
    native: bool, via: str, writes: bool
) -> None:
    stage = Stage(native=native)
    client = Client(stage, via, front_end(stage, via, native))
    free = stage.key_of(0, 1)
    client.pipeline(("SET", free, "old"))
    locked = leave_prepared(stage)
    stage.wait(0.05)
    client.send(("MGET", free, locked), *[("SET", stage.key_of(0, 2), "later")] * writes)
    stage.wait(0.1)
    stage.set(free, b"new")
    assert stage.read(stage.key_of(0, 2)).status is Status.NOT_FOUND
    for node in stage.cluster.nodes.values():
        node.peers.groups[1] = node.replicas[1].raft.on_message
    assert client.replies(1)[0].startswith(b"*2\r\n$3\r\nnew\r\n")
