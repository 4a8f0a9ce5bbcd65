"""Injection of a mutant into the running interpreter, without copying the source tree."""

import ast
import inspect
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType

from jepsen_like.mutants.mutant import Mutant


def mutated_methods(mutant: Mutant) -> Iterator[tuple[FunctionType, CodeType]]:
    """Yield each changed Python method with its new ``__code__``. Other changes are ignored."""
    for path in mutant.paths:
        module = import_module(path.removesuffix(".py").replace("/", "."))
        file = inspect.getfile(module)
        source = Path(file).read_text(encoding="utf-8")
        mutated = mutant.patched(path, source)
        before, after = _methods(source), _methods(mutated)
        codes = {code.co_qualname: code for code in _nested(compile(mutated, file, "exec"))}
        for owner, name in (key for key in after if after[key] != before[key]):
            method = vars(getattr(module, owner))[name]
            yield inspect.unwrap(getattr(method, "fget", method)), codes[f"{owner}.{name}"]


def _methods(source: str) -> dict[tuple[str, str], str]:
    """Return the syntax tree of each method in a module, by class name and method name."""
    return {
        (owner.name, method.name): ast.dump(method)
        for owner in ast.parse(source).body
        if isinstance(owner, ast.ClassDef)
        for method in owner.body
        if isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef)
    }


def _nested(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from (constant, *_nested(constant))
