"""The reference model's decoding of the values in an ``Effects``, with plain lists."""

from io import BytesIO
from operator import add
from typing import Any

from msgspec.structs import replace

from raftcache.cache.ops import Change, Effects, Stage
from raftcache.cache.types.collection import TYPES


def joined(effects: Effects, stages: list[Stage]) -> Effects:
    """Return ``effects`` with its changes, reads and events reassembled from ``stages``."""
    changes: dict[bytes, Change] = {}
    for change in (each for stage in stages for each in stage.changes):
        before = changes.get(change.key)
        parts = change.splices if before is None else map(add, before.splices, change.splices)
        changes[change.key] = replace(change, splices=tuple(parts))
    lists = {
        name: tuple(item for stage in stages for item in getattr(stage, name))
        for name in ("reads", "missed", "events")
    }
    return replace(effects, staged=None, changes=tuple(changes.values()), **lists)


def new_value(change: Change, source: Any) -> Any:
    """Return the value that ``change`` describes, given the value of its source key, if any."""
    if not change.kind:
        text = bytearray(change.value if change.source is None else source)
        for offset, new in change.edits:
            text.extend(bytes(max(0, offset - len(text))))
            text[offset : offset + len(new)] = new
        return bytes(text)
    value = TYPES[change.kind]()
    for slot, splices in zip(value.part_names, change.splices, strict=True):
        items = [] if change.source is None else getattr(source, slot).items()
        apply_splices(items, splices)
        getattr(value, slot).extend([key for key, _ in items], [text for _, text in items])
    return value.copy()


def apply_splices(items: list[tuple[bytes, bytes]], splices: bytes) -> None:
    """Apply ``splices`` to ``items``, or raise ``ValueError`` if they are malformed."""
    stream = BytesIO(splices)

    def number() -> int:
        total = 0
        for shift in range(0, 35, 7):
            (byte,) = stream.read(1)
            total += byte % 128 << shift
            if byte < 128:
                return total
        raise ValueError("the number is too long")

    while stream.tell() < len(splices):
        start = number()
        removed = number()
        key_bytes = number() - 1
        if start > len(items) or (key_bytes >= 0 and removed > 1):
            raise ValueError("the range is invalid")
        del items[start : start + removed]
        if key_bytes >= 0:
            value_bytes = number()
            if stream.tell() + key_bytes + value_bytes > len(splices):
                raise ValueError("the element is incomplete")
            items.insert(start, (stream.read(key_bytes), stream.read(value_bytes)))
