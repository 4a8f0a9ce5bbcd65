"""Every mutant is a mistake in the code as it is now."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from jepsen_like.mutants.mutant import Hunk, Mutant, PatchError, mutants
from tests.support.paths import ROOT


@pytest.mark.parametrize("mutant", mutants().values(), ids=lambda mutant: mutant.name)
def test_a_patch_fits_the_code_and_gives_other_code(mutant: Mutant, tmp_path: Path) -> None:
    for path in mutant.paths:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes((ROOT / path).read_bytes())
    mutant.plant(tmp_path)
    for path in mutant.paths:
        before, after = (_code(root / path) for root in (ROOT, tmp_path))
        assert before != after


def _code(file: Path) -> str:
    """The code without comments; ``SyntaxError`` when it is none. Only a trial compiles C."""
    text = file.read_text()
    return ast.dump(ast.parse(text)) if file.suffix == ".py" else text


def test_a_patch_that_fits_two_places_is_refused(tmp_path: Path) -> None:
    (tmp_path / "twice.py").write_text("a = 1\na = 1\n")
    mutant = Mutant("m", "", "", (Hunk("twice.py", "a = 1\n", "a = 2\n"),))
    with pytest.raises(PatchError, match="2 places"):
        mutant.plant(tmp_path)
    assert (tmp_path / "twice.py").read_text() == "a = 1\na = 1\n"
