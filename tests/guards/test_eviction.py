"""Scenario for entries that a full cache must not evict."""

from raftcache.cache import Machine
from raftcache.cache.ops import Condition, Configure, LogCommand, Match, Set, Status
from tests.support.cache.machine import apply_command
from tests.support.raft.scenario import scenario


@scenario("no-evict-prefixes")
def test_held_lock_is_not_evicted(guarded: bool) -> None:
    """Ann takes a lock for 10 minutes. After the cache fills up, Bob must still fail to take it."""
    machine = Machine()

    def write(key: bytes, value: bytes, ttl_ms: int = 0, new: bool = False) -> Status:
        condition = Condition(Match.ABSENT) if new else None
        return apply_command(machine, LogCommand(0, (), (Set(key, value, ttl_ms, 0, condition),)))[
            0
        ].status

    apply_command(
        machine,
        LogCommand(
            0, (), (Configure(100_000, "allkeys-lru", 1000, 1000, no_evict_prefixes=(b"lock:",)),)
        ),
    )
    assert write(b"lock:report", b"Ann", 600_000, new=True) is Status.CREATED
    for number in range(3000):
        write(b"page:%d" % number, bytes(1000))
    taken = write(b"lock:report", b"Bob", 600_000, new=True)
    assert taken is (Status.PRECONDITION_FAILED if guarded else Status.CREATED)
