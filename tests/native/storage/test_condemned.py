"""Protected keys can be written regardless of condemned entries."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import AnyTable, Table
from raftcache.cache.ops import LogCommand, Set, Status
from raftcache.native import core

PINNED_WRITES = """
from raftcache.cache.keyspace.table import Ghosts
from raftcache.cache.keyspace.table import Entry
from raftcache.native import core

for victims in range(1, 70):
    table = core.Table("lru", Ghosts())
    table.near_prefixes = (b"",)
    for number in range(victims):
        table.store(bytes([number]), Entry(b"", 1, 5), False, True)
    table.budget = table.used
    table.store(b"s" * victims, Entry(b"", 1, 9), True, False)
    assert table.condemned_bytes == victims
"""


def test_pinned_write_fits_into_the_deadline_heap_that_its_victims_fill() -> None:
    environment = {**os.environ, "PYTHONMALLOC": "debug"}  # aborts after a buffer overflow
    subprocess.run([sys.executable, "-c", PINNED_WRITES], env=environment, check=True)


@pytest.mark.parametrize("table_type", [Table, core.Table])
def test_policy_change_with_condemned_entries_rejects_no_write(table_type: type[AnyTable]) -> None:
    machine = Machine(table_type=table_type)
    settings = replace(machine.settings, budget_bytes=600_000, near_cache_prefixes=(b"near:",))
    machine.apply(LogCommand(1, (), (settings, *(Set(b"near:%d" % n, b"") for n in range(8000)))))
    ops = replace(settings, policy="cache-s3fifo"), Set(b"session:a", b"")
    assert [x.status for x in machine.apply(LogCommand(2, (), ops))] == [Status.OK, Status.CREATED]
