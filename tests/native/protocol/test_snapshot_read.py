"""Reads of several groups show one moment on the way in C, too (docs/redis.md)."""

from __future__ import annotations

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

A, B, OTHER = "{b}a", "{a}b", "{b}other"
"""Keys of the groups 0, 1 and 0."""
OLD, NEW, NIL = b"$3\r\nold\r\n", b"$3\r\nnew\r\n", b"$-1\r\n"
DELAY_S = 0.03
Words = tuple[str, ...]


def both(value: bytes) -> bytes:
    """The reply to ``MGET A B``."""
    return b"*2\r\n" + value + value


@pytest.fixture
def stage() -> Stage:
    """n1 leads the group of ``A``, n2 that of ``B``. All keys are old."""
    stage = Stage(durable=False, native=True)
    assert [stage.slots.group_of(key.encode()) for key in (A, B, OTHER)] == [0, 1, 0]
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    Client(stage, "n3").ask(*(("SET", key, "old") for key in (A, B, OTHER)))
    stage.wait(0.2)
    return stage


def between_the_groups(
    stage: Stage, reads: list[Words], *writes: list[Words], delay_s: float = DELAY_S
) -> Client:
    """A client of n1 whose ``reads`` reach the group of ``A`` before the ``writes``, which are
    pipelines of another client, and that of ``B`` after them."""
    reader, writer = Client(stage, "n1"), Client(stage, "n3")
    stage.cluster.network.delay("n1", "n2", delay_s)
    reader.send(*reads)
    stage.wait(delay_s / 6)
    for pipeline in writes:
        writer.ask(*pipeline)
    assert not reader.unread
    return reader


@pytest.mark.parametrize("delay_s", [DELAY_S, 4 * DELAY_S], ids=["again in C", "in Python"])
@pytest.mark.parametrize(
    ("read", "writes", "reply"),
    [
        ("MGET", [[("MSET", A, "new", B, "new")]], both(NEW)),
        ("MGET", [[("SET", A, "new")], [("SET", B, "new")]], both(NEW)),
        ("MGET", [[("DEL", A)], [("DEL", B)]], both(NIL)),
        ("EXISTS", [[("MULTI",), ("DEL", A, B), ("EXEC",)]], b":0\r\n"),
        ("TOUCH", [[("DEL", A)], [("FLUSHALL",)]], b":0\r\n"),
    ],
    ids=["MSET", "SET", "DEL", "MULTI", "FLUSHALL"],
)
def test_no_write_is_seen_without_those_before_it(
    stage: Stage, read: str, writes: list[list[Words]], reply: bytes, delay_s: float
) -> None:
    """Read skew. (Found by the simulator.)"""
    reader = between_the_groups(stage, [(read, A, B)], *writes, delay_s=delay_s)
    assert reader.replies(1) == [reply]


def test_a_transaction_that_one_group_had_voted_on_before_is_not_seen_in_half(stage: Stage) -> None:
    """Its entries there have versions that the reader's node knows already."""
    stage.cluster.network.delay("n3", "n1", DELAY_S)
    Client(stage, "n3").send(("MSET", A, "new", B, "new"))
    stage.until(lambda: bool(stage.node("n1").replicas[1].machine.participant.locks))
    assert Client(stage, "n1").ask(("MGET", A, B)) == [both(NEW)]


def test_a_read_shows_no_earlier_state_than_the_one_before_it(stage: Stage) -> None:
    reads: list[Words] = [("GET", B), ("MGET", A, "{a}missing")]
    reader = between_the_groups(stage, reads, [("SET", A, "new")], [("SET", B, "new")])
    assert reader.replies(2) == [NEW, b"*2\r\n" + NEW + NIL]


@pytest.mark.parametrize("delay_s", [DELAY_S, 4 * DELAY_S], ids=["again in C", "in Python"])
@pytest.mark.parametrize("hangs_up", [False, True])
def test_what_is_read_again_keeps_its_place(stage: Stage, hangs_up: bool, delay_s: float) -> None:
    """Among the commands before it, behind it, and those that have come meanwhile."""
    reads: list[Words] = [("GET", OTHER), ("MGET", A, B), ("STRLEN", B), ("DEL", A)]
    reader = between_the_groups(stage, reads, [("MSET", A, "new", B, "new")], delay_s=delay_s)
    reader.send(("MGET", A, B), ("PING",))
    if hangs_up:
        reader.hang_up()
    after = b"*2\r\n" + NIL + NEW
    assert reader.replies(6) == [OLD, both(NEW), b":3\r\n", b":1\r\n", after, b"+PONG\r\n"]


def test_keys_are_read_once_while_only_others_are_written(stage: Stage) -> None:
    before = stage.node("n1").router.taken
    reads: list[Words] = [("MGET", A, B, "{a}missing")] * 2
    reader = between_the_groups(stage, reads, [("MSET", OTHER, "new", "{a}more", "new")])
    assert reader.replies(2) == [b"*3\r\n" + OLD + OLD + NIL] * 2
    assert stage.node("n1").router.taken - before == 6


def test_who_always_meets_writes_is_answered_in_the_end(stage: Stage) -> None:
    reader, writer = Client(stage, "n1"), Client(stage, "n2")
    stage.cluster.network.delay("n1", "n2", DELAY_S / 3)
    reader.send(("EXISTS", A, B))
    started = stage.scheduler.now
    while not reader.unread:
        writer.ask(("SET", B, "new"))
        assert stage.scheduler.now < started + 1
    assert reader.replies(1) == [b":2\r\n"]


def test_a_node_without_a_replica_learns_versions_without_python(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise each read after a write would fail three times in C."""
    stage = Stage(durable=False, native=True, replication=1)
    name = next(name for name in stage.cluster.names if len(stage.node(name).replicas) < 2)
    monkeypatch.setattr(stage.node(name), "atomically", None)
    client = Client(stage, name)
    client.ask(("SET", A, "new"), ("SET", B, "new"))
    assert client.ask(("MGET", A, B)) == [both(NEW)]
