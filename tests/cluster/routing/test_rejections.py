"""Errors and counters for writes that lack memory, in virtual time."""

import pytest

from raftcache.cache.ops import Delete, Idempotent, Set, Status
from raftcache.cluster.batches import Batch
from raftcache.compat.memcached import binary, operations
from raftcache.compat.memcached.parser import Frame
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.server.http.problems import problem_for_result
from tests.support.cluster.full_group import VALUE, fill, node_without_replica, small_stage
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

OOM = b"OOM command not allowed when used memory > 'maxmemory'. Group 1 "
ABORTED = b"EXECABORT Transaction discarded because of: "
SET_ALL = "for _, key in ipairs(KEYS) do redis.call('SET', key, string.rep('x', ARGV[1])) end"


def rejections(stage: Stage) -> list[int]:
    """Return the number of rejected writes of each group, summed over all nodes."""
    nodes = stage.cluster.nodes.values()
    return [sum(x.group_metrics[group].rejected_writes for x in nodes) for group in (0, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("native", [False, True])
def test_rejected_write_names_its_group_and_is_counted_once(native: bool) -> None:
    stage = small_stage(native=native, policy="noeviction")
    other, source, target, new = stage.key_of(0), *(stage.key_of(1, n) for n in (900, 901, 902))
    name = node_without_replica(stage, 1)
    client = Client(stage, name, front_end(stage, name, native))
    client.pipeline(("SET", other, VALUE * 2), ("RPUSH", source, "a"))
    fill(stage, 1)
    large = VALUE * 2
    size = str(2 * len(VALUE))
    many = [each for n in range(5000) for each in (b"{%b}%d" % (new, n), b"v")]
    too_large_script = ("EVAL", SET_ALL, "30", *many[:60:2], size)
    requests: list[list[tuple[bytes | str, ...]]] = [
        [("SET", new, large)],
        [("HSET", target, "field", large)],
        [("APPEND", stage.key_of(1), large)],
        [("APPEND", new, bytes(2**20))],
        [("MSET", stage.key_of(0, 1), "1", new, large)],
        [("MSET", stage.key_of(0, 1), "1", *many)],
        [("COPY", other, new)],
        [("EVAL", SET_ALL, "1", new, size)],
        [too_large_script],
        [("EVAL", SET_ALL, "2", other, new, size)],
        [("MULTI",), ("SET", new, large), ("EXEC",)],
        [("MULTI",), too_large_script, ("EXEC",)],
        [("MULTI",), ("INCR", stage.key_of(0, 2)), ("SET", new, large), ("EXEC",)],
    ]
    for number, commands in enumerate(requests):
        before = rejections(stage)
        reply = client.pipeline(*commands)[-1]
        assert reply.startswith(b"-" + (ABORTED if commands[1:] else b"") + OOM), (number, reply)
        assert b"add memory" in reply
        assert rejections(stage) == [0, before[1] + 1], number


def test_http_and_memcached_errors_name_the_group() -> None:
    stage = small_stage(policy="noeviction")
    fill(stage, 1)
    before = rejections(stage)[1]
    key = stage.key_of(1, 900)
    ops = Set(stage.key_of(0), b"1"), Set(key, VALUE * 2)
    full = stage.batch(ops, atomic=True)[1]
    too_large = stage.set(key, bytes(2**20))
    assert rejections(stage) == [0, before + 2]
    for result, start, status in (
        (full, "out of memory storing object", 0x82),
        (too_large, "object too large for cache", 0x03),
    ):
        assert problem_for_result(result).detail.startswith("Group 1 ")
        with pytest.raises(
            operations.MemcachedError, match=f"^SERVER_ERROR {start}: Group 1 "
        ) as error:
            operations.checked(result)
        header, text = binary.error_reply(Frame(1, b"", key, 0, 0), str(error.value))
        assert header[7] == status and b": Group 1 " in text


def test_local_write_in_doubt_is_not_reported_as_out_of_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = small_stage(policy="noeviction")
    fill(stage, 1)
    op = Idempotent(b"session", 0, Set(stage.key_of(1, 900), VALUE))
    via = stage.leader(1)
    assert stage.write(op, via).status is Status.OUT_OF_MEMORY

    def delay(batch: Batch) -> None:
        monkeypatch.undo()
        batch.end_attempt(ProposalOutcome.UNKNOWN)

    monkeypatch.setattr(stage.node(via).replicas[1], "submit", delay)
    reported = stage.write(op, via)
    stage.write(Delete(stage.key_of(1)))
    assert stage.write(op, via).status is Status.CREATED  # the delayed attempt arrives
    assert reported.status is Status.UNKNOWN
