"""Inspection of the annotations, arguments and results of a cached function."""

from __future__ import annotations

import copyreg
import dataclasses
import functools
import inspect
import typing
from collections.abc import Callable, Mapping
from datetime import datetime, time
from types import NoneType, SimpleNamespace, UnionType
from typing import Any


def annotation_of(function: Callable[..., Any], name: str, scope: Mapping[str, Any]) -> Any:
    """Return one evaluated annotation, or ``Any``. The others may need ``TYPE_CHECKING``."""
    try:
        only = SimpleNamespace(__annotations__={name: function.__annotations__[name]})
        names = inspect.unwrap(function).__globals__
        return typing.get_type_hints(only, names, dict(scope))[name]
    except Exception:
        return Any


def alternatives(annotation: Any) -> tuple[Any, ...]:
    is_union = typing.get_origin(annotation) in (typing.Union, UnionType)
    return typing.get_args(annotation) if is_union else (annotation,)


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the instance attributes of ``value``, without cached properties."""
    kind = type(value)
    found = dict(getattr(value, "__dict__", ()))
    if dataclasses.is_dataclass(kind):
        found |= {x.name: getattr(value, x.name, None) for x in dataclasses.fields(kind)}
    for name in found.keys() & {name for base in kind.__mro__[:-1] for name in vars(base)}:
        if isinstance(inspect.getattr_static(kind, name), functools.cached_property):
            del found[name]
    return found


def state_of(value: Any) -> list[Any]:
    """Return the contents of an object, as ``pickle`` sees them. Raise if they are hidden."""
    kind: Any = type(value)
    if hasattr(kind, "__pydantic_private__"):
        private, extra = (getattr(value, f"__pydantic_{x}__") for x in ("private", "extra"))
        return [attributes_of(value), [private, extra]]
    reduce = copyreg.dispatch_table.get(kind)
    reduced = reduce(value) if reduce else kind.__reduce_ex__(value, 4)
    if isinstance(reduced, str):
        return [reduced, None]
    arguments, state, items, pairs = (*reduced, None, None, None)[1:5]
    if isinstance(value, set | frozenset):
        arguments = {*value}
    if state is None or state is getattr(value, "__dict__", None):
        state = attributes_of(value) if state else {}
    return [arguments, state, [*(items or ())], [*(pairs or ())]]


def is_faithful(original: Any, decoded: Any) -> bool:
    """Return whether ``decoded`` has the types and the contents of ``original``, at every depth.

    ``==`` is both too weak (``True == 1``) and too strong (NaN, objects without ``__eq__``).
    """
    return _matches(original, decoded, {}, False)


def _matches(a: Any, b: Any, seen: dict[tuple[int, int], object], is_state: bool) -> bool:
    """``seen`` ends cycles, and keeps objects alive so that their IDs stay unique."""
    if (kind := type(a)) is not type(b):
        generic = getattr(type(b), "__pydantic_generic_metadata__", {})
        if generic.get("origin") is not kind:  # ``Page`` may become the declared ``Page[Item]``
            return kind is int and type(b) is float and a == b  # as in ``price: float = 0``
    if a is b or kind in (str, int, bytes, bool, NoneType, object):
        return a is b or bool(a == b)
    if kind in (float, datetime, time):  # a codec may use its own class for UTC offsets
        return str(a) == str(b)
    if (id(a), id(b)) in seen:
        return True
    seen[id(a), id(b)] = a, b
    matches = functools.partial(_matches, seen=seen, is_state=is_state)
    if kind in (list, tuple, dict, set, frozenset):
        if len(a) != len(b):
            return False
        if kind in (list, tuple):
            return all(map(matches, a, b))
        twins = {key: key for key in b}
        if all(key in twins for key in a):
            return all(
                matches(x, twins[x]) and (kind is not dict or matches(a[x], b[x])) for x in a
            )
        if kind is dict:
            return matches([*a.items()], [*b.items()])
        return all(any(_matches(x, y, {**seen}, is_state) for y in b) for x in a)
    # ``__eq__`` and ``__getstate__`` can both ignore an attribute that the caller reads.
    for name, value in () if is_state else attributes_of(a).items():
        if not name.startswith("_") and not matches(value, getattr(b, name, object())):
            return False
    try:
        if not isinstance(a, list | tuple | dict) and (a == b) is True:
            return True
    except ValueError, RecursionError:
        pass  # the object contains an array or itself
    before, after = state_of(a), state_of(b)
    if hasattr(kind, "__setstate__") and type(before[1]) is type(after[1]) is dict:
        before[1] = after[1] | before[1]  # ``__setstate__`` may add defaults, as in SQLAlchemy
    return _matches(before, after, seen, True)
