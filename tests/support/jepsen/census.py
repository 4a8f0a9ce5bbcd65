"""An inventory of the resources that a node holds, taken by traversing its object graph.

The traversal is generic, so new attributes are covered automatically.
"""

import asyncio
import enum
import gc
import inspect
import re
import sys
import types
from array import array
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping
from functools import cache, partial
from typing import Any, Final, NamedTuple

from jepsen_like.simulation.cluster import Cluster

PACKAGES: Final = ("raftcache", "pysyncobj")
"""Packages whose objects are traversed."""
GAUGES: Final = frozenset(
    (
        "bytes",
        "connection_bytes",
        "held_bytes",
        "held_for_snapshots",
        "in_flight",
        "memory_bytes",
        "pending_operations",
        "pinned_bytes",
        "unclassified",
        "unclassified_bytes",
        "used",
        "volatile",
        "waiting",
        "writing",
    )
)
"""Integer attributes that measure current usage, besides those that their class decrements.

Other integers, such as terms and statistics, only grow and are ignored.
"""

_SCALAR_TYPES: Final = frozenset((bool, int, float, str, bytes, type(None), type))
_FIELDS: Final = (types.MemberDescriptorType, types.GetSetDescriptorType)
_PENDING_TYPES: Final = (asyncio.Future, types.GeneratorType, types.CoroutineType)


class Holding(NamedTuple):
    """A held resource: a nonempty container, a nonzero gauge or a pending operation."""

    location: str
    """Class and attribute, such as ``Forwarder._sent``. ``[]`` denotes any item of a container."""
    path: str
    """Shortest attribute path from a root, such as ``router.forwarder._sent``."""
    amount: int
    """Length of a container, value of a gauge, or 1 for a pending operation."""
    owner: Any = None
    """The object with the attribute, or None for a timer, task, connection or file."""


_QueueItem = tuple[str, str, Any, Any]
"""The ``location``, ``path`` and ``owner`` of an object to visit, and the object itself."""


def census(cluster: Cluster) -> Iterator[Holding]:
    """Yield the resources of all running nodes."""
    bounded_keys = (*cluster.names, *range(cluster.groups))
    for name, node in cluster.nodes.items():
        yield from reachable({name: node, f"{name}.front_ends": node.front_ends}, bounded_keys)
        for location, amount in Counter(_os_resources(cluster, name)).items():
            yield Holding(location, name, amount)


def _os_resources(cluster: Cluster, name: str) -> Iterator[str]:
    """Yield a ``Holding.location`` for each timer, task, connection and file of a node."""
    runtime = cluster.runtimes[name]
    for function in cluster.scheduler.timers_of(runtime.process):
        function = getattr(function, "func", function)
        yield f"timer:{getattr(function, '__qualname__', type(function).__name__)}"
    for task in runtime.process.loop.tasks:
        yield f"task:{getattr(task.get_coro(), '__qualname__', '')}"
    for connection in cluster.network.connections.values():
        for end in (connection.client, connection.server):
            if end.process is runtime.process and not end.lost:
                yield "connection"
    files = [*cluster.disks[name].entries]
    for kind, paths in (("open", runtime.system_calls.open_paths()), ("file", files)):
        for path in paths:
            yield f"{kind}:{re.sub('[0-9]+', 'N', path.removeprefix('/data/'))}"


def reachable(roots: Mapping[str, object], bounded_keys: Collection[object]) -> Iterator[Holding]:
    """Yield the resources reachable from ``roots``, whose keys start the reported paths.

    Inherently bounded containers are skipped: a ``deque`` with a ``maxlen``, and a dict or set
    whose keys are all in ``bounded_keys``.
    """
    keys = frozenset(bounded_keys)
    seen: dict[int, object] = {}
    queue: deque[_QueueItem] = deque(("", path, None, root) for path, root in roots.items())
    while queue:  # breadth-first, so that paths are shortest
        location, path, owner, obj = queue.popleft()
        if id(obj) in seen:
            continue
        seen[id(obj)] = obj
        if amount := _amount(obj, keys):
            yield Holding(location, path, amount, owner)
        children = _children(obj)
        if children and not _SCALAR_TYPES.issuperset(map(type, children)):
            item = f"{location}[]", f"{path}[]", owner
            queue += [(*item, child) for child in children if type(child) not in _SCALAR_TYPES]
        kind: type = type(obj)
        if (layout := _layout(kind)) is None:
            continue
        for name, value in layout.attributes(obj):
            if type(value) not in _SCALAR_TYPES:
                queue.append((f"{layout.name}.{name}", f"{path}.{name}", obj, value))
            elif value and type(value) is int and layout.is_gauge(name):
                yield Holding(f"{layout.name}.{name}", f"{path}.{name}", value, obj)


def _amount(obj: object, bounded_keys: frozenset[object]) -> int:
    if isinstance(obj, (dict, set)):
        return 0 if bounded_keys.issuperset(obj) else len(obj)
    if isinstance(obj, deque):
        return len(obj) if obj.maxlen is None else 0
    if isinstance(obj, (list, bytearray, array)):
        return len(obj)
    return isinstance(obj, _PENDING_TYPES)


def _children(obj: object) -> Collection[Any]:
    """Return the items of a container, or the objects that a callback keeps alive."""
    if isinstance(obj, dict):
        return [*obj, *obj.values()]
    if isinstance(obj, (list, set, deque, frozenset)) or type(obj) is tuple:
        return obj
    if isinstance(obj, types.MethodType):
        return (obj.__self__,)
    if isinstance(obj, partial):
        return (obj.func, *obj.args, *obj.keywords.values())
    if isinstance(obj, types.FunctionType) and str(obj.__module__).startswith(PACKAGES):
        return [each for cell in obj.__closure__ or () for each in gc.get_referents(cell)]
    return ()


class _Layout:
    """The attributes of ``kind`` that ``census`` follows, given its bases in ``PACKAGES``."""

    def __init__(self, kind: type, project_bases: list[type]) -> None:
        self.name = project_bases[0].__name__
        declared = [
            n
            for base in project_bases
            for n, member in vars(base).items()
            if isinstance(member, _FIELDS)
        ]
        self._fields = [n for n in (*declared, *getattr(kind, "_fields", ())) if n[:2] != "__"]
        """Attributes outside ``__dict__``: slots, named tuple fields and those implemented in C."""
        source = "".join(_source(base.__module__) for base in project_bases)
        self._decremented = frozenset(re.findall(r"self\.(\w+) -= ", source))
        self._included = (
            None if project_bases[0] is kind else frozenset(re.findall(r"self\.(\w+)", source))
        )
        """The attributes to inspect, or None for all. Those of simulator subclasses are omitted."""

    def attributes(self, obj: object) -> list[tuple[str, Any]]:
        found = [(name, getattr(obj, name, None)) for name in self._fields]
        found += getattr(obj, "__dict__", {}).items()
        return (
            found
            if self._included is None
            else [pair for pair in found if pair[0] in self._included]
        )

    def is_gauge(self, name: str) -> bool:
        return name in self._decremented or name.removeprefix("_") in GAUGES


@cache
def _layout(kind: type) -> _Layout | None:
    project_bases = [base for base in kind.__mro__ if str(base.__module__).startswith(PACKAGES)]
    return (
        _Layout(kind, project_bases) if project_bases and not issubclass(kind, enum.Enum) else None
    )


def _source(module: str) -> str:
    try:
        return inspect.getsource(sys.modules[module])
    except OSError, TypeError:
        return ""  # implemented in C
