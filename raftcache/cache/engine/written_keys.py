"""The keys that an operation may change, as far as they can be determined before it is applied."""

from collections.abc import Sequence
from typing import Any, Final

from raftcache.cache.command_batch import LIGHT
from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.ops import (
    Adopt,
    Atomic,
    BoundClockOrigin,
    ConfigOverride,
    Configure,
    Decide,
    Detach,
    Divide,
    Effects,
    Evict,
    Execute,
    Fence,
    Forget,
    Idempotent,
    Prepare,
    Query,
    QueryVote,
    RaiseVersion,
    Read,
    ReleaseRefreshLease,
    RevokeRefreshLeases,
    Stage,
    TakeRefreshLease,
    WriteUsers,
)

ALL_KEYS: Final = None
"""A sentinel in a list of keys that stands for all keys of the group."""
SINGLE_KEY: Final = LIGHT | {Execute, Query}
"""The common operation types that change only the key in their ``key`` field."""

_CHANGE_NO_KEY: Final = frozenset(
    (
        *Read.__args__,
        *(
            Configure,
            ConfigOverride,
            RaiseVersion,
            BoundClockOrigin,
            WriteUsers,
            Divide,
            Detach,
            Adopt,
        ),
        *(TakeRefreshLease, ReleaseRefreshLease, RevokeRefreshLeases),
        *(Stage, QueryVote, Forget, Fence),
        Decide,  # the changes count as those of the ``Prepare``, which locks their keys
    )
)


def written_keys(
    op: Any, prefixes: tuple[bytes, ...], staged: Sequence[Stage] | None = ()
) -> list[bytes | None]:
    """Return the keys with one of ``prefixes`` that ``op`` may change, given ``Cache.staged``.

    The result is ``[ALL_KEYS]`` for a ``Clear``, for any unrecognized operation type, and for
    staged effects if ``staged`` is None. For a script, it has only the declared keys. Expirations
    and the policy's victims are ignored.
    """
    kind = type(op)
    if (spec := OPERATIONS.get(kind)) is not None:
        return [] if spec.reads else [key for key in spec.keys(op) if key.startswith(prefixes)]
    if kind is Effects:
        parts = staged if op.staged is not None else (op,)
        if parts is None:
            return [ALL_KEYS]
        return [x.key for part in parts for x in part.changes if x.key.startswith(prefixes)]
    if kind is Evict:
        return [key for key in op.keys if key.startswith(prefixes)]
    if kind is Atomic:
        return [key for each in op.ops for key in written_keys(each, prefixes)]
    if kind is Idempotent or kind is Prepare:
        return written_keys(op.op if kind is Idempotent else op.part, prefixes, staged)
    return [] if kind in _CHANGE_NO_KEY else [ALL_KEYS]
