"""Tests of the mutant patches and of ``python -m jepsen_like mutants``."""

import ast
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.mutants import trial
from jepsen_like.mutants.mutant import Hunk, Mutant, PatchError, load_mutants
from tests.support.paths import ROOT


@pytest.mark.parametrize("mutant", load_mutants().values(), ids=lambda mutant: mutant.name)
def test_mutant_patch_applies_and_changes_code(mutant: Mutant, tmp_path: Path) -> None:
    for path in mutant.paths:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes((ROOT / path).read_bytes())
    mutant.apply(tmp_path)
    for path in mutant.paths:
        before, after = (_code(root / path) for root in (ROOT, tmp_path))
        assert before != after


def test_mutants_name_existing_tests() -> None:
    for mutant in load_mutants().values():
        path, _, name = mutant.test.split()[0].partition("::")
        if path != "sim":
            assert name.partition("[")[0] in (ROOT / path).read_text(), mutant.name


def _code(file: Path) -> str:
    """Return the AST dump of a Python file, which also checks its syntax, or the text of a C
    file.
    """
    text = file.read_text()
    return ast.dump(ast.parse(text)) if file.suffix == ".py" else text


def test_ambiguous_patch_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "twice.py").write_text("a = 1\na = 1\n")
    mutant = Mutant("m", (Hunk("twice.py", "a = 1\n", "a = 2\n"),))
    with pytest.raises(PatchError, match="2 times"):
        mutant.apply(tmp_path)
    assert (tmp_path / "twice.py").read_text() == "a = 1\na = 1\n"


@pytest.mark.parametrize(
    ("line", "assertion", "status", "message"),
    [
        ("QUORUM = 1", "QUORUM == 2", 0, "quorum: killed"),
        ("QUORUM = 1", "QUORUM > 0", 1, "quorum: SURVIVED"),
        ("QUORUM = 1", "QUORUM == 3", 2, "fails on the unmodified code"),
        ("QUORUM =", "QUORUM == 2", 2, "cannot run"),
    ],
)
def test_mutant_is_killed_only_if_it_makes_a_passing_test_fail(
    *,
    line: str,
    assertion: str,
    status: int,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    test = tmp_path / "test_quorum.py"
    patch = tmp_path / "quorum.patch"
    test.write_text(f"QUORUM = 2\ndef test_quorum(): assert {assertion}\n")
    patch.write_text(
        f"Harm: h\nBreaks: b\nTest: {test.name}\n\n--- {test.name}\n@@\n-QUORUM = 2\n+{line}\n"
    )
    monkeypatch.setattr(trial, "ROOT", tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    assert main(["mutants", str(patch)]) == status
    assert message in "".join(capsys.readouterr())
