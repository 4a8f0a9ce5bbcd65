"""The rules of cluster version 6 that differ from those of version 9.

A group follows them while it replays a log of that version, until a leader writes a later one to
it. Meanwhile, operations are applied without the C shortcuts. The differences are:

- A rejected write or aborted transaction is no access, and a rejected ``Incr`` returns no counter.
- The idempotency tables and the ghost queue of S3-FIFO have other sizes.
- ``Get`` and ``Configure`` lack their last fields, which shows in fingerprints and snapshots.
"""

from typing import Any, Final

from msgspec.structs import astuple, replace

from raftcache.cache.ops import Atomic, Configure, Get, Result, Status

SESSION_ENTRY_BYTES: Final = 112
UNITS_PER_SHARE: Final = 64
PLAIN_UNITS: Final = 8
BUDGET_PER_GHOST: Final = 1536
_CONFIGURE_FIELDS: Final = Configure.__struct_fields__.index("session_unit_bytes")


def applies(settings: Configure) -> bool:
    return settings.cluster_version == 6


def is_access(result: Result, *, reads: bool) -> bool:
    """Return whether an operation with ``Effect.READ`` counts as an access."""
    return result.status <= Status.CREATED or (reads and result.status is Status.WRONG_TYPE)


def without_counter(result: Result) -> Result:
    return Result(result.status) if result.status is Status.OUT_OF_BOUNDS else result


def as_fingerprinted(op: Atomic) -> Atomic:
    """Return a copy that is only good for ``sessions.fingerprint``."""
    tag = Get.__struct_config__.tag
    parts: Any = tuple((tag, part.key) if type(part) is Get else part for part in op.ops)
    return replace(op, ops=parts)


def as_stored(settings: Configure) -> Any:
    """Return what a snapshot encodes for ``settings``."""
    is_short = applies(settings) and not settings.session_unit_bytes
    return without_unit(settings) if is_short else settings


def without_unit(settings: Configure) -> tuple[Any, ...]:
    return Configure.__struct_config__.tag, *astuple(settings)[:_CONFIGURE_FIELDS]
