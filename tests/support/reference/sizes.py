"""Memory accounting, and limits that a fuzzer may reduce.

These are implementation details, so the model takes them from the production code. It checks only
their consequences: which writes are rejected and when entries are evicted.
"""

from raftcache.cache.keyspace import table
from raftcache.cache.types.collection import Collection

ELEMENT_BYTES = 4
PART_BYTES = 4
LEAF_PART_BYTES = 512
LEAF_BYTES = 64


def entry_bytes(key: bytes, value: bytes | Collection, overhead: int) -> int:
    """Return the number of bytes that an entry counts toward the memory budget."""
    return overhead + len(key) + value_bytes(value)


def value_bytes(value: bytes | Collection) -> int:
    """Return the number of bytes that a value counts toward the memory budget."""
    if isinstance(value, bytes):
        return len(value)
    size = 0
    for elements in filter(None, [part.items() for part in value.parts]):
        stored = sum([ELEMENT_BYTES + len(key) + len(data) for key, data in elements])
        size += PART_BYTES + stored
        if stored > LEAF_PART_BYTES:
            tree_bytes = stored * LEAF_BYTES // LEAF_PART_BYTES
            size += min(tree_bytes, LEAF_BYTES * len(elements))
    return size


def removal_cells() -> int:
    """Return the number of hash buckets in ``Table.removals``."""
    return table.REMOVAL_BUCKETS
