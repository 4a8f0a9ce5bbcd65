"""The keys that a lease holder's unapplied log entries may change.

Another replica may already have applied such an entry, so reads of these keys need a ReadIndex
round, as in CRAQ (Terrace and Freedman, USENIX ATC 2009). Every other key has its latest value,
because an entry changes a key only in these ways:

- It names the key, or counts as changing all keys.
- It commits a transaction, whose ``Prepare`` has named the key and locked it.
- Its timestamp expires the key. The holder's group clock must have reached that time.
- It evicts the key. With ``Configure.lease_reads``, only an ``Evict`` does that, and names the key
  (see ``near_eviction``). No listing, notification or script can thus see the eviction earlier.
"""

from typing import Any, Final

from raftcache.cache.command_batch import LIGHT, CommandBatch, decode_entry, find_locked
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.written_keys import ALL_KEYS, written_keys
from raftcache.cache.ops import Adopt, Configure, Detach
from raftcache.raft.log.log_entries import COMMAND, NO_OP, PAGED_OUT, Entry

MAX_ENTRIES: Final = 64
MAX_ENTRY_BYTES: Final = 256 * 1024
"""More entries, or a larger one, count as changing all keys, which is cheaper than decoding."""

_Changes = tuple[int, dict[bytes | None, None]]
"""An entry's timestamp and the keys that it may change, possibly ``ALL_KEYS``."""


class UnappliedChanges:
    """A cache of the changes of the entries that were last passed to ``may_affect``."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, int], _Changes] = {}

    def may_affect(self, entries: list[Entry], reads: CommandBatch, now_ms: int) -> bool:
        """Return whether ``entries`` may change the results of ``reads`` at ``now_ms``."""
        known, self._known = self._known, {}
        for entry in entries:
            position = entry[1:]
            self._known[position] = known.get(position) or _changes_of(entry[0])
        for time_ms, keys in self._known.values():
            if time_ms > now_ms or ALL_KEYS in keys:
                return True
            for index in find_locked(reads, keys):
                read_keys = all_keys(reads[index])  # none for a read of the whole keyspace
                if not read_keys or not keys.keys().isdisjoint(read_keys):
                    return True
        return False


def _changes_of(command: bytes) -> _Changes:
    if command == NO_OP:
        return 0, {}
    if command[:1] != COMMAND or command is PAGED_OUT or len(command) > MAX_ENTRY_BYTES:
        return 0, {ALL_KEYS: None}
    try:
        time_ms, _, ops, *_ = decode_entry(memoryview(command)[1:])
    except ValueError:
        return 0, {ALL_KEYS: None}
    keys: dict[bytes | None, None] = {}
    op: Any
    for op in ops:
        if type(op) in LIGHT:
            keys[op.key] = None
        elif type(op) in (Detach, Adopt) or (type(op) is Configure and not op.lease_reads):
            keys[ALL_KEYS] = None
        else:
            keys.update(dict.fromkeys(written_keys(op, (b"",), staged=None)))
    return time_ms, keys
