"""Iteration and sorting in chunks (*runs*), so that a command on a million elements can be
suspended.

A command is suspended only when it charges work to its meter (see ``meter``). Containers do so in
every method, but loops over lists and built-in functions such as ``sorted`` do not.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

from raftcache.cache.types.btree import Elements
from raftcache.cache.types.meter import PAUSE_WORK, STEP_WORK, charge

RUN_ITEMS = 4096
"""Number of items that a command processes before it lets the event loop run."""


def runs[T](items: Iterable[T]) -> Iterator[list[T]]:
    """Yield ``items`` in runs, and charge a step per item. Each full run pauses the meter."""
    rest = iter(items)
    while run := [*islice(rest, RUN_ITEMS)]:
        charge(len(run) if len(run) < RUN_ITEMS else max(RUN_ITEMS, PAUSE_WORK // STEP_WORK), 0)
        yield run


def paced[T](items: Collection[T]) -> Iterable[T]:
    """Iterate over ``items``, in metered runs if there are many."""
    return items if len(items) <= RUN_ITEMS else chain.from_iterable(runs(items))


def release(items: list[Any]) -> None:
    """Empty ``items`` in runs, because freeing a million objects takes up to 100 ms."""
    while len(items) > RUN_ITEMS:
        del items[-RUN_ITEMS:]
        charge(RUN_ITEMS // 4, 0)
    items.clear()


def drained[T](items: list[T]) -> Iterable[T]:
    """Iterate once over ``items``. A long list is emptied meanwhile (see ``release``)."""
    if len(items) <= RUN_ITEMS:
        return items
    items.reverse()
    return (items.pop() for _ in range(len(items)))


def append_in_runs(elements: Elements, keys: Iterable[bytes], values: Iterable[bytes]) -> None:
    rest = iter(keys)
    values = iter(values)
    while run := [*islice(rest, RUN_ITEMS)]:
        elements.extend(run, [*islice(values, len(run))])


def sort_in_runs[T](
    items: Sequence[T], key: Callable[[T], Any] | None = None, reverse: bool = False
) -> list[T]:
    """Return the same list as ``sorted``, without sorting many items in one call.

    This is sorting by regular sampling (Shi and Schaeffer, 1992). The runs are sorted separately,
    and then merged one key range at a time.
    """
    order: Any = key
    if len(items) <= RUN_ITEMS:
        return sorted(items, key=order, reverse=reverse)
    parts = [sorted(run, key=order) for run in runs(reversed(items) if reverse else items)]
    samples = [item for part in parts for item in part[:: max(2, RUN_ITEMS // 32)]]
    result: list[T] = []
    starts = [0] * len(parts)
    for sample in sort_in_runs(samples, key)[:: 32 if RUN_ITEMS >= 64 else 2]:
        bound: Any = sample if key is None else key(sample)
        below = list[T]()
        equal = list[T]()
        for index, part in enumerate(parts):
            middle = bisect_left(part, bound, starts[index], key=order)
            stop = bisect_right(part, bound, middle, key=order)
            below += part[starts[index] : middle]
            equal += part[middle:stop]
            starts[index] = stop
        charge(len(parts) + len(below) + len(equal), 0)
        result += sorted(below, key=order)
        result += equal
    rest = chain.from_iterable(part[start:] for part, start in zip(parts, starts, strict=True))
    result += sorted(rest, key=order)
    if reverse:
        result.reverse()
    return result
