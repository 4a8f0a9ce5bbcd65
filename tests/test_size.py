"""Tests of the size check in ``make lint``."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from tests.support.paths import ROOT


def test_size_check_fails_above_ceiling(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("raftcache/compat").mkdir(parents=True)
    Path("raftcache/a.py").write_text('"""One.\n\nTwo.\n"""\n# Four.\nx = """\n# code"""  # no\n')
    Path("raftcache/compat/b.h").write_text("/* One.\n * Two. */\nint x;\n")
    check = runpy.run_path(str(ROOT / ".ci/size.py"))
    sizes = check["measure"]()
    assert (sizes["core code lines"], sizes["core prose lines"]) == (2, 4)
    assert (sizes["compat code lines"], sizes["compat prose lines"]) == (1, 2)

    Path(".ci").mkdir()
    Path(".ci/size.toml").write_text("".join(f'"{name}" = {n}\n' for name, n in sizes.items()))
    check["main"]()
    Path("raftcache/c.py").write_text("y = 1\n")
    with pytest.raises(SystemExit, match=r"Above the ceiling: core code lines\."):
        check["main"]()
