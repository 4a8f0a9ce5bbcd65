"""A census of all that a node holds, taken by walking its objects. Nothing here knows an attribute
of raftcache, so that a new one is counted from its first day."""

from __future__ import annotations

import asyncio
import enum
import gc
import inspect
import re
import sys
import types
from array import array
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from functools import cache, partial
from typing import Any, Final, NamedTuple

OWN: Final = ("raftcache", "pysyncobj")
"""The packages whose objects are looked into."""
GAUGE: Final = re.compile(
    r"_?(bytes|used|held\w*|kept_bytes|waiting(_bytes)?|in_flight|volatile|writing)"
)
"""Names of numbers that say how much is held now. So does any number from which the code of its
class subtracts. Others, such as terms and statistics, only grow."""

_PLAIN: Final = frozenset((bool, int, float, str, bytes, type(None), type))
_FIELDS: Final = (types.MemberDescriptorType, types.GetSetDescriptorType)
_UNDER_WAY: Final = (asyncio.Future, types.GeneratorType, types.CoroutineType)


class Holding(NamedTuple):
    """Something that is not empty."""

    place: str
    """The class and the attribute: ``Forwarder._sent``. ``[]`` stands for any item of a
    container."""
    path: str
    """The shortest way to it: ``router.forwarder._sent``."""
    amount: int
    """The length of a container, the value of a gauge; 1 for work under way, such as a future."""
    owner: Any = None
    """The object that has the attribute."""


_Found = tuple[str, str, Any, Any]
"""Place, path and owner of a thing, and the thing."""


def census(roots: Mapping[str, object], few: Collection[object]) -> Iterator[Holding]:
    """All that is held by ``roots``, which are given by their paths. What is bounded by itself is
    left out: a ``deque`` with a ``maxlen``, and a dict or set whose keys are all among ``few``."""
    keys = frozenset(few)
    seen: dict[int, object] = {}
    waiting: deque[_Found] = deque(("", path, None, root) for path, root in roots.items())
    while waiting:  # breadth first, for the shortest paths
        place, path, owner, thing = waiting.popleft()
        if id(thing) in seen:
            continue
        seen[id(thing)] = thing
        if amount := _amount(thing, keys):
            yield Holding(place, path, amount, owner)
        if parts := [part for part in _parts(thing) if type(part) not in _PLAIN]:
            waiting += [(f"{place}[]", f"{path}[]", owner, part) for part in parts]
        kind: type = type(thing)
        if (layout := _layout(kind)) is None:
            continue
        dot = path and f"{path}."
        for name, value in layout.attributes(thing):
            if type(value) not in _PLAIN:
                waiting.append((f"{layout.name}.{name}", dot + name, thing, value))
            elif value and type(value) is int and layout.is_gauge(name):
                yield Holding(f"{layout.name}.{name}", dot + name, value, thing)


def _amount(thing: object, few: frozenset[object]) -> int:
    if isinstance(thing, (dict, set)):
        return 0 if few.issuperset(thing) else len(thing)
    if isinstance(thing, deque):
        return len(thing) if thing.maxlen is None else 0
    if isinstance(thing, (list, bytearray, array)):
        return len(thing)
    return isinstance(thing, _UNDER_WAY)


def _parts(thing: object) -> Collection[Any]:
    """The items of a container, or what a callback keeps alive."""
    if isinstance(thing, dict):
        return [*thing, *thing.values()]
    if isinstance(thing, (list, set, deque, frozenset)) or type(thing) is tuple:
        return thing
    if isinstance(thing, types.MethodType):
        return (thing.__self__,)
    if isinstance(thing, partial):
        return (thing.func, *thing.args, *thing.keywords.values())
    if isinstance(thing, types.FunctionType) and str(thing.__module__).startswith(OWN):
        return [each for cell in thing.__closure__ or () for each in gc.get_referents(cell)]
    return ()


class _Layout:
    """The attributes of a class of raftcache. ``own``: those of its bases that are raftcache's."""

    def __init__(self, kind: type, own: list[type]) -> None:
        self.name = own[0].__name__
        declared = [n for base in own for n, it in vars(base).items() if isinstance(it, _FIELDS)]
        self._fields = [n for n in (*declared, *getattr(kind, "_fields", ())) if n[:2] != "__"]
        """Slots, and attributes in C."""
        source = "".join(_source(base.__module__) for base in own)
        self._lowered = frozenset(re.findall(r"self\.(\w+) -= ", source))
        self._only = None if own[0] is kind else frozenset(re.findall(r"self\.(\w+)", source))
        """What a subclass of the simulator adds does not count."""

    def attributes(self, thing: object) -> list[tuple[str, Any]]:
        found = [(name, getattr(thing, name, None)) for name in self._fields]
        found += getattr(thing, "__dict__", {}).items()
        return found if self._only is None else [pair for pair in found if pair[0] in self._only]

    def is_gauge(self, name: str) -> bool:
        return name in self._lowered or GAUGE.fullmatch(name) is not None


@cache
def _layout(kind: type) -> _Layout | None:
    own = [base for base in kind.__mro__ if str(base.__module__).startswith(OWN)]
    return _Layout(kind, own) if own and not issubclass(kind, enum.Enum) else None


def _source(module: str) -> str:
    try:
        return inspect.getsource(sys.modules[module])
    except (OSError, TypeError):
        return ""  # it is in C
