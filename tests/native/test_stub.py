"""Checks of the instance attributes in ``_core.pyi``, which ``mypy.stubtest`` skips."""

import ast

from raftcache.native import core
from tests.support.paths import ROOT


def test_stub_attributes_exist_in_the_extension() -> None:
    stub = ast.parse((ROOT / "raftcache/native/_core.pyi").read_text())
    declared = [
        (kind.name, ast.unparse(member.target))
        for kind in stub.body
        if isinstance(kind, ast.ClassDef)
        for member in kind.body
        if isinstance(member, ast.AnnAssign)
    ]
    assert declared
    assert not [(kind, name) for kind, name in declared if not hasattr(getattr(core, kind), name)]
