"""The tables with which C reads a request line, derived from the endpoint declarations.

C knows no parameter by name. It reads a query into its numbers and its *shape*, which has 2 bits
per parameter: whether it is omitted, has a number of either sign, or has one of 2 words. Whatever
order, TTLs and tokens clients send, an endpoint has at most a few hundred shapes, so the table of
their shortcuts needs no eviction.
"""

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec.inspect
from multidict import CIMultiDict, CIMultiDictProxy

from raftcache.cache.ops import INT64_MAX, INT64_MIN, MAX_TTL_MS, Incr, Set
from raftcache.server.http.api import keys, multi_get
from raftcache.server.http.call import Call
from raftcache.server.http.endpoint import Endpoint
from raftcache.server.http.problems import ProblemError
from raftcache.server.http.query import Duration, NewTtl

ENDPOINTS: Final = (keys.get, keys.put, keys.delete, keys.incr, multi_get.get_many)
"""The endpoints that have plain requests, indexed by the C extension's command kind."""
MAX_PARAMETERS: Final = 8
_PLAIN_PARAMETERS: Final[dict[str, list[set[str]]]] = {
    keys.get.name: [{"consistency", "max_staleness"}],
    keys.put.name: [{"ttl", "flags"}],
    keys.incr.name: [{"ttl", "by", "min"}, {"ttl", "by", "max"}],  # with both, a rule compares them
}
"""The sets of parameters that a plain request may have, besides ``timeout`` and any default.

The plan function must only copy their numbers, and accept or reject them by their signs alone.
"""
_FIRST_PARAMETER: Final = 2
"""C's numbers of a request are 0, 1, and then those of the parameters."""
_PLANNED: Final = b""


class Parameter(NamedTuple):
    prefix: bytes
    name: str
    is_duration: bool = False
    lowest: int = 1
    highest: int = 0
    """By default, no number is valid."""
    words: tuple[bytes, ...] = ()
    """At most 2. A parameter with words has no negative numbers."""
    meanings: tuple[object, ...] = ()
    match: Callable[[str], object] | None = None
    """Validates a text, which has the state of a positive number. A route has at most one."""


class Shortcut(NamedTuple):
    """The operation of a plain request. The fields that take a number hold its index."""

    kind: int
    number: int = 0
    initial_ttl: int = 0
    bound: int = 0
    flags: int = 0
    is_stale: bool = False
    max_staleness: int = 0


class Shortcuts(dict[int, bytes | None]):
    """For each shape: an encoded ``Shortcut``, ``_PLANNED``, or None if it lacks a parameter."""

    def __init__(self, endpoint: Endpoint, parameters: tuple[Parameter, ...], head: bool) -> None:
        self._endpoint = endpoint
        self._parameters = parameters
        self._has_plain_requests = bool(endpoint.native) and not head

    def __missing__(self, shape: int) -> bytes | None:
        shortcut = self[shape] = self._derive(shape)
        return shortcut

    def _derive(self, shape: int) -> bytes | None:
        """Plan an example in which each number is its own index, and see where the numbers go."""
        endpoint = self._endpoint
        values = self._example(shape)
        fields = msgspec.structs.fields(endpoint.query)
        if any(each.required and each.name not in values for each in fields):
            return None
        given = {x.name for x in fields if values.get(x.name, x.default) != x.default} - {"timeout"}
        is_plain = any(given <= each for each in _PLAIN_PARAMETERS.get(endpoint.name, [set()]))
        if not (is_plain and self._has_plain_requests):
            return _PLANNED
        kind = ENDPOINTS.index(endpoint)
        if endpoint is multi_get.get_many:  # C reads the keys from the body
            return bytes(Shortcut(kind))
        assert endpoint.plan is not None
        no_connection: Any = None
        call = Call(no_connection, endpoint, CIMultiDictProxy(CIMultiDict()))
        try:
            plan = endpoint.plan(call, endpoint.query(**values))
        except ProblemError:
            return _PLANNED
        match plan.ops[0]:
            case Set(ttl_ms=ttl_ms, flags=flags):
                shortcut = Shortcut(kind, ttl_ms, flags=flags)
            case Incr(by=by, ttl_ms=ttl_ms, bound=bound):
                shortcut = Shortcut(kind, abs(by), ttl_ms, abs(bound or 0))
            case _:
                bound = plan.max_staleness_ms or 0
                shortcut = Shortcut(kind, is_stale=plan.stale, max_staleness=bound)
        return bytes(shortcut)

    def _example(self, shape: int) -> dict[str, object]:
        values: dict[str, object] = {}
        for index, parameter in enumerate(self._parameters, _FIRST_PARAMETER):
            shape, state = divmod(shape, 4)
            if state:
                values[parameter.name] = (index, *(parameter.meanings or (-index,)))[state - 1]
        return values


class Route(NamedTuple):
    """A method and a path that the fast path serves."""

    start: bytes
    """The request line up to the key, or up to the query if there is no key."""
    end: bytes | None
    """The part of the path after the key, or None if there is no key."""
    parameters: tuple[Parameter, ...]
    """``timeout`` is the first. A request with any other parameter goes to aiohttp."""
    shortcuts: Shortcuts
    max_body_bytes: int
    max_planned_bytes: int
    query_type: type
    check: Callable[..., bool]
    plan: Callable[..., object]


def parameters_of(endpoint: Endpoint, max_timeout_s: float) -> tuple[Parameter, ...]:
    query: Any = msgspec.inspect.type_info(endpoint.query)
    timeout, *others = filter(None, (_parameter_of(x.name, x.type) for x in query.fields))
    assert timeout.name == "timeout" and len(others) < MAX_PARAMETERS
    assert sum(each.match is not None for each in others) <= 1
    return timeout._replace(highest=int(max_timeout_s * 1000)), *others


def _parameter_of(name: str, kind: msgspec.inspect.Type) -> Parameter | None:
    """Return None if C cannot read the parameter."""
    prefix = f"{name}=".encode()
    match kind:
        case msgspec.inspect.Metadata(type=inner):
            return _parameter_of(name, inner)
        case msgspec.inspect.UnionType(types=(inner, msgspec.inspect.NoneType())):
            return _parameter_of(name, inner)
        case msgspec.inspect.CustomType(cls=cls) if cls is Duration:
            return Parameter(prefix, name, True, 1, MAX_TTL_MS)
        case msgspec.inspect.CustomType(cls=cls) if cls is NewTtl:
            return Parameter(prefix, name, True, 1, MAX_TTL_MS, (b"never",), (0,))
        case msgspec.inspect.IntType(
            ge=int(lowest), le=int(highest), gt=None, lt=None, multiple_of=None
        ):
            return Parameter(prefix, name, False, max(lowest, INT64_MIN), min(highest, INT64_MAX))
        case msgspec.inspect.StrType(pattern=str(pattern), min_length=None, max_length=None):
            return Parameter(prefix, name, match=re.compile(pattern).search)
        case msgspec.inspect.BoolType():
            return Parameter(prefix, name, words=(b"false", b"true"), meanings=(False, True))
        case msgspec.inspect.LiteralType(values=(str(first), str(second))):
            words = first.encode(), second.encode()
            return Parameter(prefix, name, words=words, meanings=(first, second))
    return None
