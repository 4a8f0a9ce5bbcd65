"""Names for the fields of a ``Result`` whose meaning depends on the operation.

All results share one encoding, so a scan's ``version`` is a key count, and a vote's ``number`` is a
time. Each view here owns one such mapping. Its static methods build the ``Result``, and its
properties read it, as in ``ScanPage(result).cursor``. A view does not check the status.

``number`` needs no view if it is a ``Cause`` or the integer that the operation returns, as for
``Incr``, ``Append``, ``Count`` and ``DeleteMany``. Mappings that only one module uses stay there:
see ``memory_errors``, ``engine.long_replies`` and ``compat.redis.scripting.outcomes``.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from raftcache.cache.ops import Result, Status, decode_keys, encode_keys

_RESENT: Final = 1
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_members: Final = msgspec.msgpack.Decoder(tuple[int, ...]).decode


class _View(msgspec.Struct, gc=False):
    _result: Result


# -- reads


class KeyRead(_View):
    """The result of a ``Get``, an ``Inspect`` or an ``Export``.

    ``read_entry`` and ``CacheReader`` use the fields directly, which saves a call per ``Get``.
    """

    @staticmethod
    def missing(since: int) -> Result:
        return Result(Status.NOT_FOUND, number=since)

    @staticmethod
    def without_value(read: Result) -> Result:
        """Convert the result of a ``Get`` to that of an ``Inspect``."""
        if read.status is not Status.OK or read.value is None:
            return read
        return replace(read, value=None, flags=len(read.value))

    @property
    def expires_at_ms(self) -> int:
        """For an existing key, the expiration as a Unix time, or 0 for none."""
        return self._result.number

    @property
    def missing_since(self) -> int:
        """For a missing key, a value of the version counter since which it has been missing."""
        return self._result.number

    @property
    def kind(self) -> int:
        """The type of the value: ``Collection.number``, or 0 for a string."""
        return self._result.flags if self._result.status is Status.WRONG_TYPE else 0

    @property
    def string_length(self) -> int:
        value = self._result.value
        return self._result.flags if value is None else len(value)

    @property
    def collection_encoding(self) -> bytes:
        """The ``OBJECT ENCODING``. An ``Export`` does not report it."""
        return (self._result.value or b"").split()[0]

    @property
    def collection_bytes(self) -> int:
        """``Collection.size``. An ``Export`` does not report it."""
        return int((self._result.value or b"").split()[1])


class KeyMetadata(_View):
    """The result of a ``Peek``."""

    @staticmethod
    def build(*, version: int, ttl_ms: int, kind: int, value_bytes: int) -> Result:
        return Result(Status.OK, version, b"%d" % value_bytes, ttl_ms, flags=kind)

    @property
    def kind(self) -> int:
        """See ``KeyRead.kind``."""
        return self._result.flags

    @property
    def value_bytes(self) -> int:
        return int(self._result.value or 0)


class GroupRead(_View):
    """The result of a ``ReadUnchanged``."""

    @staticmethod
    def build(reads: tuple[Result, ...], version_counter: int, *, changed: bool) -> Result:
        status = Status.PRECONDITION_FAILED if changed else Status.OK
        return Result(status, version_counter, parts=reads)

    @property
    def version_counter(self) -> int:
        """The group's version counter at the time of the reads."""
        return self._result.version


class ScanPage(_View):
    """The result of a ``Scan``."""

    @staticmethod
    def in_hash_order(keys: list[bytes], database_size: int, *, cursor: int, seed: int) -> Result:
        parts = (Result(Status.OK, number=seed),)
        return Result(Status.OK, database_size, encode_keys(keys), number=cursor, parts=parts)

    @staticmethod
    def in_key_order(
        keys: list[bytes], database_size: int, *, next_start: bytes | None, examined: int
    ) -> Result:
        """Build a page, which is the last if ``next_start`` is None."""
        if next_start is None:
            return Result(Status.OK, database_size, encode_keys(keys))
        parts = (Result(Status.OK, value=next_start),)
        return Result(Status.OK, database_size, encode_keys(keys), number=examined, parts=parts)

    def decode_keys(self) -> list[bytes]:
        """Return the keys that passed all filters."""
        return decode_keys(self._result.value)

    @property
    def database_size(self) -> int:
        """The number of keys that the group has in the database."""
        return self._result.version

    @property
    def is_last(self) -> bool:
        return not self._result.number

    @property
    def cursor(self) -> int:
        """In hash order, the next ``Scan.cursor``, or 0 at the end."""
        return self._result.number

    @property
    def seed(self) -> int:
        """In hash order, the group's hash seed, which must not reach a client."""
        return self._result.parts[0].number

    @property
    def next_start(self) -> bytes:
        """In key order, the next ``Scan.start``. The last page has none."""
        return self._result.parts[0].value or b""

    @property
    def examined(self) -> int:
        """In key order, the number of examined keys. The last page does not report it."""
        return self._result.number


# -- leases


class LeaseGrant(_View):
    """The result of an ``AcquireLease``: that of a ``Get``, and possibly a near cache lease."""

    @staticmethod
    def build(read: Result, *, session_id: int, lease_ms: int, copy_ttl_ms: int) -> Result:
        grant = Result(Status.OK, session_id, ttl_ms=copy_ttl_ms, number=lease_ms)
        return replace(read, parts=(grant,))

    @property
    def is_granted(self) -> bool:
        """Whether there is a lease. The other properties require one."""
        return bool(self._result.parts)

    @property
    def session_id(self) -> int:
        return self._result.parts[0].version

    @property
    def lease_ms(self) -> int:
        """The duration of the lease, or 0 if this grant does not extend the session's lease."""
        return self._result.parts[0].number

    @property
    def copy_ttl_ms(self) -> int:
        """The lifetime of the client's copy, or -1 for no limit."""
        return self._result.parts[0].ttl_ms


class RefreshLeaseResult(_View):
    """The result of a ``TakeRefreshLease``."""

    @staticmethod
    def granted(token: int) -> Result:
        return Result(Status.CREATED, number=token)

    @staticmethod
    def denied(current_token: int) -> Result:
        return Result(Status.PRECONDITION_FAILED, number=current_token)

    @property
    def token(self) -> int:
        """The token of the key's lease (see ``Match.REFRESH_LEASE``), or 0 if it has none."""
        return self._result.number


# -- writes


class DateRejection(_View):
    """A result with the status ``DATE_REJECTED``."""

    @staticmethod
    def build(offered_us: int) -> Result:
        return Result(Status.DATE_REJECTED, number=offered_us)

    @property
    def offered_us(self) -> int:
        """A date that the group accepts."""
        return self._result.number


class InstalledEffects(_View):
    """The result of an ``Effects``."""

    @staticmethod
    def build(version_shift: int) -> Result:
        return Result(Status.OK, number=version_shift)

    @property
    def version_shift(self) -> int:
        """How far the group's version counter had advanced past ``Effects.version``."""
        return self._result.number


class RestoredPage(_View):
    """The result of a ``Restore``."""

    @staticmethod
    def build(skipped: int) -> Result:
        return Result(Status.OK, number=skipped)

    @property
    def skipped(self) -> int:
        """The number of records skipped because a client changed a partly restored key."""
        return self._result.number


# -- two-phase commit


class Vote(_View):
    """The result of a ``Prepare`` or a ``QueryVote``. Most properties require ``ABORTED``."""

    @staticmethod
    def yes(parts: tuple[Result, ...], rejected: tuple[int, ...] | None) -> Result:
        return Result(Status.OK, value=None if rejected is None else _encode(rejected), parts=parts)

    @staticmethod
    def no(clock_ms: int, *, fence: int = 0) -> Result:
        """Build a no vote with a transient cause."""
        return Result(Status.ABORTED, number=clock_ms, token=fence)

    @staticmethod
    def as_resent(vote: Result) -> Result:
        """Set ``was_resent`` if ``vote`` is ``ABORTED``."""
        return replace(vote, flags=_RESENT) if vote.status is Status.ABORTED else vote

    @property
    def clock_ms(self) -> int:
        """The group clock at the time of the vote. A ``DECLINED`` vote has no reading."""
        return self._result.number

    @property
    def fence(self) -> int:
        """The group's fence if it has rejected ``Prepare.stamps``, and otherwise 0."""
        return self._result.token

    @property
    def rejected(self) -> tuple[int, ...] | None:
        """For a yes vote on a conditional epoch, ``SharedVote.rejected`` until a ``Forget``."""
        return None if self._result.value is None else _decode_members(self._result.value)

    @property
    def was_resent(self) -> bool:
        """Whether the ``Prepare`` may have been logged before."""
        return self._result.flags == _RESENT


class ForgetResult(_View):
    """The result of a ``Forget``."""

    @staticmethod
    def build(clock_ms: int) -> Result:
        return Result(Status.OK, number=clock_ms)

    @property
    def clock_ms(self) -> int:
        """The group clock at the time of the log entry."""
        return self._result.number


class FenceResult(_View):
    """The result of a ``Fence``."""

    @staticmethod
    def build(receipts: bytes, horizon: int) -> Result:
        return Result(Status.OK, value=receipts, number=horizon)

    @property
    def receipts(self) -> bytes:
        """The encoded vote receipts for the stamps from ``Fence.first`` to ``Fence.last``."""
        return self._result.value or b""

    @property
    def horizon(self) -> int:
        """The stamp above which ``receipts`` is complete."""
        return self._result.number
