"""Transfer of large ``Effects`` in several log entries.

An entry of many megabytes would delay heartbeats and block every replica while it is copied and
decoded. The leader therefore first logs the bulk of the effects as ``Stage`` entries, which
replicas only store. The final entry holds the rest, and refers to them by ``Effects.staged``.

Only the final entry changes keys, so the command remains atomic. Staged data is replicated state
and is included in snapshots. It is never evicted. Any entry other than a ``Stage`` discards it, so
an abandoned transfer is cleaned up by the next write. Effects whose stages are incomplete fail
validation.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache.ops import Change, Effects, Prepare, Stage
from raftcache.cache.types.meter import PAUSE_WORK, charge, join_in_steps

STAGE_BYTES = 1024 * 1024
STAGE_ITEMS = 8192
"""Limits on the size of one ``Stage``, and on its number of keys and events."""
_VALUE_STAGES: Final = 16
"""Strings are cheap to install, so they are staged only above this many ``STAGE_BYTES``."""


def is_large(op: Effects) -> bool:
    """Return whether ``op`` must be logged in stages."""
    if len(op.changes) + len(op.reads) + len(op.missed) + len(op.events) > STAGE_ITEMS:
        return True
    spliced = written = 0
    if op.missed or op.events:
        written = sum(map(len, op.missed)) + sum(len(key) for _, key in op.events)
    for change in op.changes:
        if change.kind:
            spliced += sum(map(len, change.splices))
        else:
            written += _string_bytes(change)
    return spliced > STAGE_BYTES or written > _VALUE_STAGES * STAGE_BYTES


def has_large_part(op: object) -> bool:
    """Return whether ``op`` is a ``Prepare`` whose effects are too large for one log entry."""
    return type(op) is Prepare and type(op.part) is Effects and is_large(op.part)


def change_bytes(change: Change) -> int:
    """Return the size of the key and the new data in ``change``."""
    return _string_bytes(change) + sum(map(len, change.splices))


def _string_bytes(change: Change) -> int:
    size = len(change.key) + len(change.value)
    return size + sum(len(new) for _, new in change.edits) if change.edits else size


def split(op: Effects, transfer: int) -> Iterator[Stage]:
    """Split ``op`` into stages that share the random ID ``transfer``."""
    lists: tuple[list[Any], ...] = ([], [], [], [])
    index = count = size = 0
    for field, item, item_bytes in _items(op):
        if count >= STAGE_ITEMS or size >= STAGE_BYTES:
            yield Stage(transfer, index, *map(tuple, lists))
            lists = ([], [], [], [])
            index += 1
            count = 0
            size = 0
        lists[field].append(item)
        count += 1
        size += item_bytes
    yield Stage(transfer, index, *map(tuple, lists))


def _items(op: Effects) -> Iterator[tuple[int, Any, int]]:
    """Yield (index of the list in ``Stage``, item, size in bytes) for each item of ``op``."""
    limit = STAGE_BYTES  # the simulator can change the constant while this generator is suspended
    for change in op.changes:
        size = change_bytes(change)
        if not change.kind or size <= limit:
            yield 0, change, size
            continue
        empty = (b"",) * len(change.splices)
        for part, splices in enumerate(change.splices):
            for start in range(0, len(splices), limit):
                chunk = splices[start : start + limit]
                yield (
                    0,
                    replace(change, splices=(*empty[:part], chunk, *empty[part + 1 :])),
                    len(chunk),
                )
        yield 0, replace(change, splices=empty), 0
    yield from ((1, read, len(read[0])) for read in op.reads)
    yield from ((2, key, len(key)) for key in op.missed)
    yield from ((3, event, len(event[1])) for event in op.events)


def remainder(op: Effects, last: Stage) -> Effects:
    """Return the operation that follows the stage ``last`` and completes ``op``."""
    staged = last.transfer, last.index + 1
    return replace(op, changes=(), reads=(), missed=(), events=(), staged=staged)


def staged_keys(op: Prepare, staged: Sequence[Stage]) -> Iterator[bytes]:
    """Yield the keys that ``op`` locks but does not contain, because they are in its stages."""
    if type(op.part) is Effects and op.part.staged:
        for stage in staged:
            yield from (change.key for change in stage.changes)
            yield from (key for key, _ in stage.reads)


def store(staged: list[Stage], op: Stage) -> bool:
    """Append ``op`` if it is the next in sequence, and return whether it was."""
    if not op.index:
        staged.clear()
    elif op.index != len(staged) or op.transfer != staged[0].transfer:
        return False
    staged.append(op)
    return True


def discard(staged: list[Stage]) -> None:
    """Discard stages one at a time, because freeing a million changes at once takes 200 ms."""
    while staged:
        staged.pop()
        charge(0, PAUSE_WORK)


def assemble(op: Any, staged: Sequence[Stage]) -> Effects | Prepare | None:
    """Reassemble the effects in ``op``, or return None unless it refers to exactly these stages."""
    effects = op.part if type(op) is Prepare else op
    if type(effects) is not Effects or effects.staged != (staged[0].transfer, len(staged)):
        return None
    whole = combine(effects, staged)
    return replace(op, part=whole) if type(op) is Prepare else whole


def combine(op: Effects, staged: Sequence[Stage]) -> Effects:
    """Reassemble large effects from their final part ``op`` and all preceding stages."""
    changes = list[Change]()
    reads = list[Any]()
    missed = list[bytes]()
    events = list[Any]()
    for stage in staged:
        charge(0, PAUSE_WORK)
        reads += stage.reads
        missed += stage.missed
        events += stage.events
    for _, group in groupby((x for stage in staged for x in stage.changes), lambda x: x.key):
        first, *others = group
        if others:
            parts = zip(*(each.splices for each in (first, *others)), strict=False)
            first = replace(first, splices=tuple(map(join_in_steps, parts)))
        changes.append(first)
        charge(1, 0)
    fields = {"changes": changes, "reads": reads, "missed": missed, "events": events}
    return replace(op, staged=None, **{name: tuple(items) for name, items in fields.items()})
