"""Protected keys can be written regardless of condemned entries."""

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.ops import LogCommand, Set, Status
from tests.support.cache.machine import apply_command


def test_policy_change_with_condemned_entries_rejects_no_write() -> None:
    machine = Machine()
    settings = replace(machine.settings, budget_bytes=600_000, near_cache_prefixes=(b"near:",))
    apply_command(
        machine, LogCommand(1, (), (settings, *(Set(b"near:%d" % n, b"") for n in range(8000))))
    )
    ops = replace(settings, policy="cache-s3fifo"), Set(b"session:a", b"")
    assert [x.status for x in apply_command(machine, LogCommand(2, (), ops))] == [
        Status.OK,
        Status.CREATED,
    ]
