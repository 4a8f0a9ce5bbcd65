"""Memory that an entry or a session counts for, and limits that a simulated run may make small.

These are measurements and choices, not promises, so they are the product's own. What the model
checks is what follows from them: which writes are refused, and when entries are evicted.
"""

from __future__ import annotations

from raftcache.cache.engine import participant
from raftcache.cache.engine.sessions import Record, record_cost
from raftcache.cache.keyspace import table
from raftcache.cache.keyspace.store import ENTRY_BYTES
from raftcache.cache.ops import Result
from raftcache.cache.types.collection import ELEMENT_BYTES, Collection


def entry_bytes(key: bytes, value: bytes | Collection) -> int:
    """Bytes of an entry."""
    return ENTRY_BYTES + len(key) + value_bytes(value)


def value_bytes(value: bytes | Collection) -> int:
    """Bytes of a value."""
    if isinstance(value, bytes):
        return len(value)
    elements = [element for part in value.parts for element in part.items()]
    return sum([ELEMENT_BYTES + len(key) + len(its) for key, its in elements])


def session_bytes(name: bytes, result: Result) -> int:
    """Bytes of a session with its last result."""
    return record_cost(name, Record(0, b"", result, 0))


def removal_cells() -> int:
    """Number of hashes by which removed entries are remembered."""
    return table.REMOVAL_CELLS


def most_ahead_ms() -> int:
    """The longest time for which a transaction may be open to votes."""
    return participant.MAX_AHEAD_MS
