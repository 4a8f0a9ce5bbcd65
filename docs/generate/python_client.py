"""The API reference of the Python client, from its signatures and docstrings."""

import inspect
import re
from annotationlib import Format
from collections.abc import Iterator
from typing import Any, Final

import raftcache
from docs.generate.markdown import join, wrap
from docs.generate.missing import require

INTRODUCTION: Final = """
# Python client API

Import these names from `raftcache`. For examples, see the
[Python client guide](../develop/python.md).

A `Key` is `str` or `bytes`, and a `Duration` is a number of seconds or a `timedelta`. `V` is the
type of a namespace's values, which is `bytes` without a codec. The classes whose names start with
`Async` have the same methods as their counterparts, for use with `await`, `async with` and
`async for`. A `Tag` is `str`, `bytes`, `int` or `UUID`, and `Tags` is one
[tag](../develop/tags.md), a collection of tags, or a function that returns either.
"""
SECTIONS: Final = {
    "Clients": "Client AsyncClient Namespace AsyncNamespace Entry Codec CachedFunction Uncached"
    " Stats",
    "Locks": "Lock AsyncLock",
    "Transactions": "Transaction AsyncTransaction",
    "Watches": "Watch AsyncWatch Changed Removed Resync",
    "Exceptions": "Error NotApplied Unavailable Unreachable Conflict OutOfBounds Forbidden"
    " OutOfMemory"
    " WrongType TooLarge InvalidRequest OutcomeUnknown PartiallyApplied CommandFailed LockTimeout"
    " LockLost",
}


def _docstring(text: str | None) -> Iterator[str]:
    """Convert a docstring to Markdown blocks."""
    for block in inspect.cleandoc(text or "").split("\n\n"):
        title, _, body = block.partition(":\n")
        if title == "Returns":
            yield wrap("**Returns:** " + " ".join(body.split()))
        elif title in ("Args", "Attributes", "Raises"):
            yield f"**{title.replace('Args', 'Arguments')}:**"
            items = (x.split(": ", 1) for x in re.split(r"\n    (?! )", body))
            yield "\n".join(f"- `{name.strip()}`: {' '.join(x.split())}" for name, x in items)
        else:
            yield wrap(" ".join(block.split()))


def _signature(name: str, function: Any) -> str:
    """Format a function's signature as a code block, without ``self``."""
    signature = inspect.signature(function, annotation_format=Format.STRING)
    signature = signature.replace(
        parameters=[x for x in signature.parameters.values() if x.name != "self"]
    )
    text = re.sub(r"(: |-> )(['\"])(.*?)\2", r"\1\3", str(signature))
    return f"```py\n{name}{text}\n```"


def _members(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield the documented methods and properties of a class, with those of its private bases."""
    for owner in (cls, *(base for base in cls.__bases__ if base.__name__.startswith("_"))):
        for name, member in vars(owner).items():
            is_method = inspect.isfunction(member) or isinstance(member, property)
            if is_method and member.__doc__ and not name.startswith("_"):
                yield name, member


def _class(name: str) -> Iterator[str]:
    cls = getattr(raftcache, name)
    yield f"### {name}"
    if name.endswith("Client"):
        yield _signature(name, cls.__init__).replace(" -> None", "")
    if bases := [x.__name__ for x in cls.__bases__ if x.__name__ in raftcache.__all__]:
        yield f"A subclass of [`{bases[0]}`](#{bases[0].lower()})."
    require(cls.__doc__, f"the class {name} has no description", "Add a docstring")
    yield from _docstring(cls.__doc__)
    for member_name, member in () if name.startswith("Async") else _members(cls):
        yield f"#### {name}.{member_name}"
        if not isinstance(member, property):
            yield _signature(member_name, member)
        yield from _docstring(member.__doc__)


def render() -> str:
    """Return the page."""
    listed = " ".join(SECTIONS.values()).split()
    for name in (*raftcache.__all__, *listed):
        require(
            listed.count(name) == raftcache.__all__.count(name),
            f"{name} is in {listed.count(name)} sections",
            "Make SECTIONS in docs/generate/python_client.py match raftcache.__all__",
        )
    blocks = [INTRODUCTION]
    for title, names in SECTIONS.items():
        blocks += [f"## {title}", *(block for name in names.split() for block in _class(name))]
    return join(*blocks)
