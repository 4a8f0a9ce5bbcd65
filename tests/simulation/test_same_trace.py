"""Tests of the comparison of simulator traces between commits."""

import shutil
import subprocess
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.checkouts import export
from jepsen_like.simulation.same_trace import compare, first_difference
from tests.support.paths import ROOT


def test_same_trace_reports_truncated_trace() -> None:
    assert first_difference(["a", "b"], ["a", "b"]) is None
    assert first_difference(["a", "b"], ["a"]) == "line 2 differs\n  a\n- b\n+ (end of trace)"


def test_same_trace_rejects_unknown_commit(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["same-trace", "--base", "no-such-commit"])
    assert "cannot find the commit 'no-such-commit'" in capsys.readouterr().err


def test_same_trace_fails_if_run_crashes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "jepsen_like.py").write_text("raise RuntimeError('broken base')")
    assert compare(tmp_path, range(1), jobs=1) == 1
    assert "broken base" in capsys.readouterr().out


@pytest.mark.e2e
@pytest.mark.skipif(not shutil.which("git"), reason="requires Git")
@pytest.mark.parametrize(
    ("old", "new", "status"),
    [("\nimport ", "\n\nimport ", 0), ("Content-Type", "Content-type", 1)],
    ids=["moved lines", "changed bytes"],
)
def test_same_trace_detects_only_changed_behavior(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, status: int
) -> None:
    generated = shutil.ignore_patterns("__pycache__", "*.so")
    for package in ("raftcache", "jepsen_like"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=generated)
    for path in (tmp_path / "raftcache").rglob("*.py"):
        path.write_text(path.read_text().replace(old, new))
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    for command in ("init", "add .", "commit --no-gpg-sign --message base"):
        subprocess.run([*git, *command.split()], cwd=tmp_path, check=True, capture_output=True)

    assert compare(export("HEAD", tmp_path), range(17, 18), jobs=1) == status
    assert ("differs" in capsys.readouterr().out) == bool(status)
