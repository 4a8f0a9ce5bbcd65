"""Tests that cross-group reads are atomic on the fast path."""

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

# Keys in groups 0, 1 and 0, respectively.
A = "{b}a"
B = "{a}b"
OTHER = "{b}other"
OLD = b"$3\r\nold\r\n"
NEW = b"$3\r\nnew\r\n"
NIL = b"$-1\r\n"
DELAY_S = 0.03
Args = tuple[str, ...]


def mget_reply(value: bytes) -> bytes:
    """Return the reply to ``MGET A B`` when both keys have ``value``."""
    return b"*2\r\n" + value + value


@pytest.fixture
def stage() -> Stage:
    """Start a cluster in which n1 leads the group of ``A`` and n2 that of ``B``.

    All keys are set to ``old``. The node n3 sequences its own writes, so that a delay between the
    other nodes does not affect them.
    """
    stage = Stage(durable=False, native=True)
    assert [stage.slots.group_of(key.encode()) for key in (A, B, OTHER)] == [0, 1, 0]
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    stage.node("n3").router.leaders.select_sequencer = lambda group=0: None  # type: ignore[method-assign]
    Client(stage, "n3").pipeline(*(("SET", key, "old") for key in (A, B, OTHER)))
    stage.wait(0.2)
    return stage


def interleave_writes(
    stage: Stage, reads: list[Args], *writes: list[Args], delay_s: float = DELAY_S
) -> Client:
    """Interleave ``writes`` with a cross-group read, and return the reading client of n1.

    The ``reads`` reach the group of ``A`` before another client's pipelines of ``writes``, and the
    group of ``B`` after them.
    """
    reader = Client(stage, "n1")
    writer = Client(stage, "n3")
    stage.cluster.network.delay("n1", "n2", delay_s)
    reader.send(*reads)
    stage.wait(delay_s / 6)
    for pipeline in writes:
        writer.pipeline(*pipeline)
    assert not reader.unread
    return reader


@pytest.mark.parametrize("delay_s", [DELAY_S, 4 * DELAY_S], ids=["retried in C", "in Python"])
@pytest.mark.parametrize(
    ("read", "writes", "reply"),
    [
        ("MGET", [[("MSET", A, "new", B, "new")]], mget_reply(NEW)),
        ("MGET", [[("SET", A, "new")], [("SET", B, "new")]], mget_reply(NEW)),
        ("MGET", [[("DEL", A)], [("DEL", B)]], mget_reply(NIL)),
        ("EXISTS", [[("MULTI",), ("DEL", A, B), ("EXEC",)]], b":0\r\n"),
        ("TOUCH", [[("DEL", A)], [("FLUSHALL",)]], b":0\r\n"),
    ],
    ids=["MSET", "SET", "DEL", "MULTI", "FLUSHALL"],
)
def test_cross_group_read_has_no_read_skew(
    stage: Stage, read: str, writes: list[list[Args]], reply: bytes, delay_s: float
) -> None:
    """Regression test for a read skew that the simulator found."""
    reader = interleave_writes(stage, [(read, A, B)], *writes, delay_s=delay_s)
    assert reader.replies(1) == [reply]


def test_cross_group_read_never_sees_partial_transaction(stage: Stage) -> None:
    """One group has already voted, so the reader's node knows the versions of its entries."""
    stage.cluster.network.delay("n3", "n1", DELAY_S)
    Client(stage, "n3").send(("MSET", A, "new", B, "new"))
    stage.until(lambda: bool(stage.node("n1").replicas[1].machine.participant.locks))
    assert Client(stage, "n1").pipeline(("MGET", A, B)) == [mget_reply(NEW)]


def test_pipelined_reads_are_monotonic(stage: Stage) -> None:
    reads: list[Args] = [("GET", B), ("MGET", A, "{a}missing")]
    reader = interleave_writes(stage, reads, [("SET", A, "new")], [("SET", B, "new")])
    assert reader.replies(2) == [NEW, b"*2\r\n" + NEW + NIL]


@pytest.mark.parametrize("delay_s", [DELAY_S, 4 * DELAY_S], ids=["retried in C", "in Python"])
@pytest.mark.parametrize("disconnects", [False, True])
def test_retried_read_preserves_reply_order(
    stage: Stage, disconnects: bool, delay_s: float
) -> None:
    """It stays ordered with earlier commands, later commands, and those received meanwhile."""
    reads: list[Args] = [("GET", OTHER), ("MGET", A, B), ("STRLEN", B), ("DEL", A)]
    reader = interleave_writes(stage, reads, [("MSET", A, "new", B, "new")], delay_s=delay_s)
    reader.send(("MGET", A, B), ("PING",))
    if disconnects:
        reader.half_close()
    after = b"*2\r\n" + NIL + NEW
    assert reader.replies(6) == [OLD, mget_reply(NEW), b":3\r\n", b":1\r\n", after, b"+PONG\r\n"]


def test_unrelated_writes_do_not_cause_retry(stage: Stage) -> None:
    before = stage.node("n1").router.total_operations
    reads: list[Args] = [("MGET", A, B, "{a}missing")] * 2
    reader = interleave_writes(stage, reads, [("MSET", OTHER, "new", "{a}more", "new")])
    assert reader.replies(2) == [b"*3\r\n" + OLD + OLD + NIL] * 2
    assert stage.node("n1").router.total_operations - before == 6


def test_read_completes_under_constant_write_conflicts(stage: Stage) -> None:
    reader = Client(stage, "n1")
    writer = Client(stage, "n2")
    stage.cluster.network.delay("n1", "n2", DELAY_S / 3)
    reader.send(("EXISTS", A, B))
    started = stage.scheduler.now
    while not reader.unread:
        writer.pipeline(("SET", B, "new"))
        assert stage.scheduler.now < started + 1
    assert reader.replies(1) == [b":2\r\n"]


def test_node_without_replica_learns_versions_on_fast_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, each read after a write would fail three times in C."""
    stage = Stage(durable=False, native=True, replication=1)
    name = next(name for name in stage.cluster.names if len(stage.node(name).replicas) < 2)
    monkeypatch.setattr(stage.node(name), "atomically", None)
    client = Client(stage, name)
    client.pipeline(("SET", A, "new"), ("SET", B, "new"))
    assert client.pipeline(("MGET", A, B)) == [mget_reply(NEW)]
