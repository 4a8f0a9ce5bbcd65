"""Static analysis of the settings and counters that Python rules use, in any branch.

A method or an attribute is recognized by its name alone, so the analysis can report too much.
"""

import inspect
from collections.abc import Iterable, Iterator
from functools import cached_property, partial
from types import CodeType, FunctionType
from typing import Any


def names_in(code: CodeType) -> set[str]:
    """Return the globals and attributes that ``code`` and its nested functions use."""
    names = set(code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= names_in(constant)
        elif isinstance(constant, str) and "getattr" in code.co_names:
            names.add(constant)
    return names


def reachable(root: object, classes: Iterable[type]) -> list[FunctionType]:
    """Return the functions that ``root`` can call, including methods of ``classes``."""
    namespaces = [vars(kind) for kind in classes]
    pending = [root]
    seen = dict[int, Any]()
    while pending:
        value = pending.pop()
        if id(value) not in seen:
            seen[id(value)] = value
            pending += _references(value, namespaces)
    return [each for each in seen.values() if inspect.isfunction(each) and _is_ours(each)]


def _references(value: Any, namespaces: list[Any]) -> Iterator[object]:
    if hasattr(value, "__wrapped__"):
        yield value.__wrapped__
    if type(value) in (tuple, list):
        yield from value
    elif isinstance(value, partial | cached_property):
        yield value.func
    elif isinstance(value, property):
        yield value.fget
    elif inspect.isclass(value):
        yield vars(value).get("__init__")
    elif inspect.isfunction(value) and _is_ours(value):
        names = names_in(value.__code__) - {"__init__"}
        used = [value.__globals__[name] for name in names & value.__globals__.keys()]
        yield from used
        yield from (cell.cell_contents for cell in value.__closure__ or ())
        scopes = [vars(each) for each in used if inspect.ismodule(each) or inspect.isclass(each)]
        for scope in (*scopes, *namespaces):
            yield from (scope[name] for name in names & scope.keys())


def _is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).startswith("raftcache.")


def attributes(*holders: object) -> set[str]:
    """Return the stored attributes, each of which may hold a counter or a copy of a setting."""
    return {
        name
        for holder in holders
        for name in (*getattr(holder, "__dict__", ()), *getattr(holder, "__slots__", ()))
        if not name.startswith("__") and not inspect.isroutine(getattr(holder, name))
    }


def uses(functions: Iterable[FunctionType], names: set[str]) -> set[tuple[str, str]]:
    """Return pairs of one of ``names`` and the name of a function that uses it."""
    return {
        (name, function.__qualname__)
        for function in functions
        for name in names & names_in(function.__code__)
    }
