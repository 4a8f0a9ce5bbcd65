"""Inspection of the annotations, arguments and results of a cached function."""

import copyreg
import dataclasses
import functools
import inspect
import operator
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime, time
from enum import Enum
from types import FunctionType, NoneType, SimpleNamespace, UnionType
from typing import Any, Final
from uuid import UUID

_MISSING: Final = object()
_ATOMS: Final = frozenset((str, int, bytes, bool, NoneType, object))
_LEAVES: Final = _ATOMS | {float}
_BASES: Final = frozenset((str, bytes, int, float, list, dict, set, UUID, date, datetime))
"""Types that libraries subclass without adding to the value, as asyncpg does with ``UUID``."""

type _Seen = dict[tuple[int, int], object]


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature, even if its annotations cannot be evaluated."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def is_method(function: Callable[..., Any]) -> bool:
    if type(function) is FunctionType and not vars(function) and function.__code__.co_argcount:
        first = function.__code__.co_varnames[0]  # a signature costs as much as a request
    else:
        first = next(iter(signature_of(function).parameters), "")
    return first in ("self", "cls")


def annotation_of(function: Callable[..., Any], name: str, scope: Mapping[str, Any]) -> Any:
    """Return one evaluated annotation, or ``Any``. The others may need ``TYPE_CHECKING``."""
    try:
        annotation = get_annotations(function, format=Format.FORWARDREF)[name]
        only = SimpleNamespace(__annotations__={name: annotation})
        names = inspect.unwrap(function).__globals__
        return typing.get_type_hints(only, names, dict(scope))[name]
    except Exception:
        return Any


def result_type_of(function: Callable[..., Any], scope: Mapping[str, Any]) -> Any:
    """Return the return annotation, also that of a partial or a callable object, or ``Any``."""
    if (annotation := annotation_of(function, "return", scope)) is not Any:
        return annotation
    inner = inspect.unwrap(function)
    if isinstance(inner, functools.partial):
        return result_type_of(inner.func, scope)
    return annotation_of(type(inner).__call__, "return", scope)


def alternatives(annotation: Any) -> tuple[Any, ...]:
    is_union = typing.get_origin(annotation) in (typing.Union, UnionType)
    return typing.get_args(annotation) if is_union else (annotation,)


@functools.lru_cache(256)
def _layout_of(kind: type) -> tuple[list[str], list[str]]:
    """Return the names of the dataclass fields and of the cached properties of a class."""
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    members = {name: x for base in reversed(kind.__mro__) for name, x in vars(base).items()}
    cached = [name for name, x in members.items() if issubclass(type(x), functools.cached_property)]
    return [x.name for x in fields], cached


def attributes_of(value: object) -> dict[str, Any]:
    """Return the instance attributes of ``value``, without cached properties."""
    kind: Any = type(value)
    fields, cached_properties = _layout_of(kind)
    found = dict(getattr(value, "__dict__", ()))
    for name in fields:
        found[name] = getattr(value, name, None)
    for name in cached_properties:
        found.pop(name, None)
    return found


def has_model(kind: Any) -> bool:
    """Return whether ``kind`` is a dataclass or a model, or has one among its type arguments."""
    markers = "__dataclass_fields__", "__pydantic_validator__", "__struct_fields__"
    is_model = any(hasattr(typing.get_origin(kind) or kind, each) for each in markers)
    return is_model or any(map(has_model, typing.get_args(kind)))


def _reject_iterator(_: object) -> Iterable[Any]:
    raise TypeError("An iterator cannot be stored. Convert it to a list.")


@functools.lru_cache(256)
def _parts_getter(kind: type) -> Callable[[Any], Iterable[Any]]:
    """Return the function from an instance of ``kind`` to the parts that a codec encodes."""
    if issubclass(kind, Iterator):
        return _reject_iterator
    if issubclass(kind, Mapping):
        return operator.methodcaller("values")
    if issubclass(kind, list | tuple):
        return iter
    if not has_model(kind):
        return lambda _: ()
    if fields := getattr(kind, "__dataclass_fields__", None):
        return lambda value: [getattr(value, name, None) for name in fields]
    return lambda value: getattr(value, "__dict__", {}).values()


def reject_iterators(value: Any) -> None:
    """Raise ``TypeError`` if encoding ``value`` would consume a part of it."""
    seen = {id(value)}
    pending = [value]
    for each in pending:
        for part in _parts_getter(type(each))(each):  # type: ignore[arg-type]
            if type(part) not in _LEAVES and id(part) not in seen:
                seen.add(id(part))
                pending.append(part)


def public_attributes_of(value: object) -> dict[str, Any]:
    return {name: x for name, x in attributes_of(value).items() if not name.startswith("_")}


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


def is_faithful(original: Any, decoded: Any, *, allows_base: bool = False) -> bool:
    """Return whether ``decoded`` has the types and the contents of ``original``, at every depth.

    ``==`` is both too weak (``True == 1``) and too strong (NaN, objects without ``__eq__``).
    With ``allows_base``, an instance of a subclass of ``_BASES`` may become one of that base.
    """
    return _matches({}, False, allows_base, original, decoded)


def _may_become(a: Any, kind: type, allows_base: bool) -> bool:
    generic = getattr(kind, "__pydantic_generic_metadata__", {})
    if generic.get("origin") is type(a):  # ``Page`` may become the declared ``Page[Item]``
        return True
    is_derived = allows_base and kind in _BASES and isinstance(a, kind)
    return is_derived and not isinstance(a, bool | Enum) and not public_attributes_of(a)


def _all_match(
    seen: _Seen, is_state: bool, allows_base: bool, originals: Iterable[Any], copies: Iterable[Any]
) -> bool:
    """Like ``_matches`` for each pair, but without a call for the usual leaves."""
    for a, b in zip(originals, copies):  # noqa: B905 - the keyword costs more than a pair
        # Equal floats can differ only in the sign of zero.
        if (kind := type(a)) is type(b) and kind in _LEAVES and a == b and (a or kind is not float):
            continue
        if not _matches(seen, is_state, allows_base, a, b):
            return False
    return True


@functools.lru_cache(256)
def _model_fields(kind: Any) -> tuple[str, ...] | None:
    """Return the fields of a Pydantic model or of a plain dataclass, or None for another class."""
    if hasattr(kind, "__pydantic_private__"):
        return tuple(kind.model_fields)
    fields = _layout_of(kind)[0]
    is_plain = all(
        dataclasses.is_dataclass(x) and not hasattr(x, "__slots__") for x in kind.__mro__[:-1]
    )
    return tuple(fields) if is_plain and not any(x.startswith("_") for x in fields) else None


def _matches(seen: _Seen, is_state: bool, allows_base: bool, a: Any, b: Any) -> bool:
    """``seen`` ends cycles, and keeps objects alive so that their IDs stay unique."""
    if a is b:
        return True
    if (kind := type(b)) is not type(a) and not _may_become(a, kind, allows_base):
        return type(a) is int and kind is float and a == b  # as in ``price: float = 0``
    if kind in _ATOMS:
        return bool(a == b)
    if kind is float:
        return float.__repr__(a) == repr(b)
    if kind in (datetime, time):  # a zone may become its UTC offset, which then implies the fold
        return a.isoformat() == b.isoformat() and (a.fold == b.fold or a.utcoffset() is not None)
    if (pair := (id(a), id(b))) in seen:
        return True
    seen[pair] = a, b
    if kind is list or kind is tuple:
        return len(a) == len(b) and _all_match(seen, is_state, allows_base, a, b)
    if kind in (dict, set, frozenset):
        return len(a) == len(b) and _members_match(seen, is_state, allows_base, a, b)
    if not is_state and _has_only_fields(a, b):
        return _all_match(seen, False, allows_base, vars(a).values(), vars(b).values())
    return _objects_match(seen, is_state, allows_base, a, b)


def _has_only_fields(a: Any, b: Any) -> bool:
    """Return whether both are models that hold the same fields and nothing else."""
    kind: Any = type(b)
    if (fields := _model_fields(kind)) is None or not (*vars(a),) == (*vars(b),) == fields:
        return False
    if not hasattr(b, "__pydantic_private__"):
        return True
    private = a.__pydantic_private__ or b.__pydantic_private__
    return not (private or a.__pydantic_extra__ or b.__pydantic_extra__)


def _members_match(seen: _Seen, is_state: bool, allows_base: bool, a: Any, b: Any) -> bool:
    """Compare two dicts or two sets of the same length, in any order."""
    twins = dict(zip(b, b, strict=True))
    all_match = functools.partial(_all_match, seen, is_state, allows_base)
    if all(map(twins.__contains__, a)):
        return all_match(a, map(twins.get, a)) and (
            type(b) is not dict or all_match(map(a.__getitem__, a), map(b.get, a))
        )
    if type(b) is dict:
        return all_match(a.items(), b.items())
    return all(any(_matches({**seen}, is_state, allows_base, x, y) for y in b) for x in a)


def _objects_match(seen: _Seen, is_state: bool, allows_base: bool, a: Any, b: Any) -> bool:
    # ``__eq__`` and ``__getstate__`` can both ignore an attribute that the caller reads.
    if not is_state:
        attributes = public_attributes_of(a)
        copies = [getattr(b, name, _MISSING) for name in attributes]
        if not _all_match(seen, False, allows_base, attributes.values(), copies):
            return False
    extra = getattr(a, "__pydantic_extra__", None)
    if extra and not _matches(seen, is_state, allows_base, extra, b.model_extra):
        return False
    try:
        if not isinstance(a, list | tuple | dict) and (a == b) is True:
            return True
    except ValueError, RecursionError:
        pass  # the object contains an array or itself
    before, after = state_of(a), state_of(b)
    if hasattr(type(b), "__setstate__") and type(before[1]) is type(after[1]) is dict:
        before[1] = after[1] | before[1]  # ``__setstate__`` may add defaults, as in SQLAlchemy
    return _matches(seen, True, allows_base, before, after)
