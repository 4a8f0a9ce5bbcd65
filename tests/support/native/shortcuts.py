"""Lookup of the shortcuts that a Python rule declares."""

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

from tests.support.paths import ROOT

DECLARATION: Final = re.compile(r'\bnative="([^"]+)"')
GUIDE: Final = "See docs/development/code-layout.md#what-exists-twice."
_DEFINITION: Final = re.compile(r"^\w[^;{=\n]*?(\w+)\([^;{]*\)\n\{", re.MULTILINE)


@cache
def c_sources() -> dict[str, str]:
    """Return the text of each C file, by its path in the repository."""
    paths = sorted(ROOT.glob("raftcache/native/**/*.[ch]"))
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths}


@cache
def c_functions() -> dict[str, str]:
    """Return the file that defines each C function."""
    return {name: path for path, text in c_sources().items() for name in _DEFINITION.findall(text)}


def describe(*rules: Any) -> str:
    """Return the shortcuts of specs or of commented functions, each with its file."""
    by_file: dict[str, set[str]] = {}
    for rule in rules:
        if hasattr(rule, "native"):
            declared = rule.native
        else:
            declared = " ".join(DECLARATION.findall(inspect.getcomments(rule) or ""))
        assert declared, f"{rule} declares no shortcut. {GUIDE}"
        for name in declared.split():
            by_file.setdefault(c_functions()[name], set()).add(name)
    return "; ".join(f"{', '.join(sorted(names))} in {path}" for path, names in by_file.items())


@contextmanager
def comparing(*rules: Any) -> Iterator[None]:
    """Name the shortcuts of ``rules`` if an assertion fails. It can also decorate a test."""
    shortcuts = describe(*rules)
    try:
        yield
    except AssertionError as error:
        error.args = (f"Python differs from {shortcuts}. {GUIDE}\n{error}",)
        raise
