"""Client sessions, which make retried writes apply only once (Raft dissertation, section 6.3).

A session has a name and an increasing sequence number, and caches its latest result. Repeating the
number with the same operation returns that result. Repeating it with a different operation is an
error, as is using a lower number.

Sessions are limited in number and in total size (1 KiB per allowed session, and 1/8 of the memory
budget), and they expire after a period without use. The least recently used session is dropped
first. A retry after its session was dropped is applied again, so these limits determine how long a
client can safely retry.

The sessions are the entries of a separate LRU table. An entry's key is the session's name, its
``version`` is the time of the last use, and its value is the *record*: the sequence number, the
hash of the operation, and the encoded result. ``native/engine/sessions.h`` reads and writes the
same records.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import mmh3
import msgspec

from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.keyspace.eviction import Ghosts
from raftcache.cache.keyspace.store import ENTRY_BYTES, Cache
from raftcache.cache.keyspace.table import MAX_KEY_BYTES, AnyTable, Entry
from raftcache.cache.ops import INT64_MAX, Atomic, Configure, Result, SessionUse, Status

SESSION_ENTRY_BYTES: Final = ENTRY_BYTES + 24
"""Memory overhead of a stored session. It exceeds that of a key, because sessions have TTLs."""
BYTES_PER_SESSION: Final = 1024
BUDGET_DIVISOR: Final = 8
"""Sessions may use ``Configure.share_bytes / BUDGET_DIVISOR``, in addition to the entries."""
SMALL_RECORD_BYTES: Final = 256
"""Size above which storing a record counts as work."""
_MAX_DROPS: Final = 1024
"""Maximum number of idempotency sessions that one call of ``remember`` or ``expire_some`` drops."""

_REJECTIONS: Final = (Status.INVALID, Status.STALE_SEQUENCE, Status.SESSION_MISMATCH)
_RECORD_HEAD: Final = struct.Struct("<q16s")
"""The sequence number and the operation's hash."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_result: Final = msgspec.msgpack.Decoder(Result).decode


def _significant_fields(value: msgspec.Struct, min_count: int = 0) -> tuple[Any, ...]:
    """Return the fields without trailing defaults, as the C extension encodes them."""
    fields, defaults = msgspec.structs.astuple(value), value.__struct_defaults__
    count = len(fields)
    for default in reversed(defaults):
        if count <= min_count or fields[count - 1] != default:
            break
        count -= 1
    return fields[:count]


def fingerprint(op: msgspec.Struct) -> bytes:
    """Return a 128-bit hash of an operation, used to verify that a retry repeats the original.

    The hash ignores ``Atomic.max_reply_bytes``, because a retry may come through a node with a
    different limit.
    """
    if type(op) is Atomic:
        op = msgspec.structs.replace(op, max_reply_bytes=0)
    encoded = _encode((op.__struct_config__.tag, *_significant_fields(op)))
    digest: bytes = mmh3.mmh3_x64_128_digest(encoded)
    return digest


def is_repeatable(op: Any) -> bool:
    """Return whether an ``Idempotent`` may wrap ``op``."""
    spec = OPERATIONS.get(type(op))
    return type(op) is Atomic if spec is None else not spec.reads


def _encode_record(seq: int, digest: bytes, result: Result) -> bytes:
    return _RECORD_HEAD.pack(seq, digest) + _encode(_significant_fields(result, min_count=2))


def record_cost(session: bytes, result: Result) -> int:
    """Return the memory used by an idempotency session that stores ``result``, in bytes."""
    return SESSION_ENTRY_BYTES + len(session) + len(_encode_record(0, b"", result))


class Sessions:
    """A group's sessions in LRU order, which is also their expiration order."""

    def __init__(self, table_type: type[AnyTable]) -> None:
        """Create an empty table of sessions. Call ``configure`` before using any other method."""
        self.table = table_type("lru", Ghosts())
        self.table.entry_bytes = SESSION_ENTRY_BYTES

    def configure(self, settings: Configure) -> None:
        """Adopt new limits. Later log entries drop the sessions that exceed them."""
        self.ttl_ms = settings.idempotency_key_ttl_ms
        self.max_idempotency_keys = settings.max_idempotency_keys
        self.max_bytes = settings.max_idempotency_keys * BYTES_PER_SESSION
        if share_bytes := settings.share_bytes or settings.budget_bytes:
            self.max_bytes = min(self.max_bytes, share_bytes // BUDGET_DIVISOR)
        self.native = self.table, self.ttl_ms, self.max_idempotency_keys, self.max_bytes
        """The session table and its limits, as a tuple for the C extension (``Table.run``)."""

    def check_retry(self, cache: Cache, session: bytes, seq: int, digest: bytes) -> Result | None:
        """Return None if the operation is new. ``digest`` is its ``fingerprint``.

        Otherwise, it must not be applied. A retry gets the original result and extends the
        session's lifetime. Any other use gets an error result.
        """
        result = self.peek(cache.time_ms, SessionUse(session, seq, digest, None))
        if result is not None and result.status not in _REJECTIONS:
            entry = self.table.find(session)
            assert entry is not None
            self._store(cache, session, entry.value)
        return result

    def peek(
        self, now_ms: int, use: SessionUse, earlier: SessionUse | None = None
    ) -> Result | None:
        """Like ``check_retry``, but change nothing. ``earlier`` is a use that is not stored yet."""
        if not 0 <= use.seq <= INT64_MAX or len(use.session) > MAX_KEY_BYTES:
            return Result(Status.INVALID)
        if earlier is not None and earlier.result is not None and self.ttl_ms:
            record = _encode_record(earlier.seq, earlier.digest, earlier.result)
        else:
            entry = self.table.find(use.session)
            if entry is None or entry.version + self.ttl_ms <= now_ms:
                return None
            record = entry.value
        last_seq, last_digest = _RECORD_HEAD.unpack_from(record)
        if use.seq > last_seq:
            return None
        if use.seq < last_seq:
            return Result(Status.STALE_SEQUENCE)
        if use.digest != last_digest:
            return Result(Status.SESSION_MISMATCH)
        result: Result = _decode_result(memoryview(record)[_RECORD_HEAD.size :])
        return result

    def remember(
        self, cache: Cache, session: bytes, seq: int, digest: bytes, result: Result
    ) -> None:
        """Store the result of an operation for its retries."""
        if not self.ttl_ms:
            self.table.remove(session)
            return
        self._store(cache, session, _encode_record(seq, digest, result))
        for _ in range(_MAX_DROPS):
            if not self.is_over_limit():
                break
            self._drop_oldest()

    def _store(self, cache: Cache, session: bytes, record: bytes) -> None:
        """Store ``record`` and mark its idempotency session as the most recently used."""
        if len(record) > SMALL_RECORD_BYTES:
            cache.add_work(len(record))
        self.table.store(session, Entry(record, cache.time_ms), False, True)

    def expire_some(self, now_ms: int) -> None:
        """Drop a bounded number of idempotency sessions that have expired or exceed the limits."""
        for _ in range(_MAX_DROPS):
            expiry = self.next_expiry_ms()
            if expiry is None or (expiry > now_ms and not self.is_over_limit()):
                break
            self._drop_oldest()

    def next_expiry_ms(self) -> int | None:
        oldest = self.table.oldest()
        return None if oldest is None else oldest[1] + self.ttl_ms

    def is_over_limit(self) -> bool:
        """Return whether the sessions exceed a limit. A single session may have any size."""
        count = len(self.table)
        return count > self.max_idempotency_keys or (count > 1 and self.table.used > self.max_bytes)

    def _drop_oldest(self) -> None:
        if oldest := self.table.oldest():
            self.table.remove(oldest[0])
