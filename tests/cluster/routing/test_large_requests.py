"""A request above ``max_frame`` is rejected, and no accepted request disconnects a peer."""

from typing import Any, Final

import pytest

from raftcache.cache.ops import (
    Atomic,
    Cause,
    Condition,
    Delete,
    Get,
    Idempotent,
    Match,
    Restore,
    Set,
    Status,
    WriteUsers,
)
from tests.support.cluster.stage import Stage

MAX_FRAME: Final = 1100 * 1024
SETTINGS: Final[dict[str, Any]] = {
    "max_frame": MAX_FRAME,
    "max_key_bytes": 1024,
    **dict.fromkeys(("max_batch_bytes", "max_response_bytes"), 50_000),
}
LARGE: Final = bytes(MAX_FRAME)


def log_sizes(stage: Stage) -> list[int]:
    return [
        x.raft.log.last_index for n in stage.cluster.nodes.values() for x in n.replicas.values()
    ]


def count_disconnects(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    lost: list[str] = []
    for node in stage.cluster.nodes.values():
        monkeypatch.setattr(node, "on_down", lost.append)
    return lost


def test_oversized_operation_is_rejected_with_one_node_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = Stage(groups=1, durable=False, **SETTINGS)
    leader = stage.leader(0)
    follower, down = stage.followers(0)
    stage.cluster.crash(down, power=False)
    stage.wait(1.0)
    lost = count_disconnects(stage, monkeypatch)
    sizes = log_sizes(stage)
    watched = tuple((b"%1000d" % number, 0) for number in range(200))
    for op in (
        Atomic((Set(b"k", bytes(1_000_000)),), watched=watched),
        Atomic((Set(b"k", bytes(MAX_FRAME // 4000)),) * 3999),  # too large only when encoded
        Set(b"k", b"", condition=Condition(Match.VALUE, value=LARGE)),
        Idempotent(b"session", 1, Set(b"k", LARGE)),
        Restore(b"k", LARGE),
        WriteUsers(b"", LARGE),
    ):
        for via in (leader, follower):
            result = stage.submit(op, 0, via)
            assert result.status is Status.LIMIT_EXCEEDED, type(op)
            assert result.number == Cause.ENCODED_TOO_LARGE
    assert log_sizes(stage) == sizes
    assert stage.set(b"k", b"v", follower).status is Status.CREATED
    assert (stage.leader(0), lost) == (leader, [])


def test_oversized_prepare_aborts_and_unlocks_all_groups() -> None:
    stage = Stage(durable=False, **SETTINGS)
    a, b = stage.key_of(0), stage.key_of(1)
    for via in stage.cluster.names:
        results = stage.batch([Set(a, b"v"), Set(b, LARGE)], via, atomic=True)
        assert {result.status for result in results} == {Status.LIMIT_EXCEEDED}
        assert {x.status for x in stage.batch([Delete(a), Delete(b)], via)} == {Status.NOT_FOUND}


def test_nodes_with_different_max_frame_stay_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(groups=1, durable=False, **SETTINGS)
    large, small, _ = stage.cluster.names
    stage.cluster.crash(large, power=False)
    stage.cluster.setting_overrides[large]["max_frame"] = 4 * MAX_FRAME
    stage.cluster.start(large)
    stage.until(stage.ready)
    lost = count_disconnects(stage, monkeypatch)
    stage.lead(0, small)
    assert stage.write(Set(b"k", LARGE), large).status is Status.LIMIT_EXCEEDED
    stage.lead(0, large)
    assert stage.write(Set(b"k", LARGE), large).status is Status.CREATED
    results = stage.batch([Set(b"other", b""), Get(b"k")], small)  # a forwarded reply
    assert results[1].value == LARGE
    stage.lead(0, small)
    assert stage.read(b"k", small).value == LARGE
    assert not lost
