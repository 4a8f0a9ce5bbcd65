"""Tests of the protocol specification and its runner."""

import pkgutil
import re
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.spec import command
from jepsen_like.spec.catalog import CONDITIONS, SCENARIOS, WITHOUT_COUNTEREXAMPLE
from jepsen_like.spec.spin import MODEL, Result, SpinError, parse_report
from tests.support.docs.pages import read
from tests.support.programs import program

FUNCTION = r"/\* ([\w.]+:[\w.]+) \*/"


def test_model_names_existing_functions() -> None:
    names = re.findall(FUNCTION, MODEL.read_text())
    assert names
    for name in names:
        function = pkgutil.resolve_name(f"raftcache.{name}")
        assert callable(function) or isinstance(function, property), name


def test_conditions_agree_between_model_and_catalog() -> None:
    model = MODEL.read_text()
    names, numbers, _ = zip(*re.findall(rf"#define (\w+) (\d+) +{FUNCTION}", model), strict=True)
    assert sorted(names) == sorted([*CONDITIONS, *WITHOUT_COUNTEREXAMPLE])
    assert [*map(int, numbers)] == [*range(1, len(names) + 1)]
    assert {*re.findall(r"\b(?:ON\(|WAITS\(\w, )([A-Z_]+)\)", model)} == {*names}
    assert {*CONDITIONS.values()} <= {*SCENARIOS}


def test_scenarios_fit_the_encodings_and_are_documented() -> None:
    page = read("docs/development/simulator.md")
    for name, each in SCENARIOS.items():
        assert 3 <= each.nodes <= 5
        assert each.terms <= 7
        assert each.writes <= each.entries <= 4
        voters = f"{each.first_voters}{' and a learner' * (each.nodes - each.first_voters)}"
        assert f"| `{name}` | {voters} | {each.terms} | {each.entries} | {each.changes} |" in page


@pytest.mark.parametrize(
    "warning", ["error: max search depth too small", "pan: reached -DMEMLIM bound"]
)
def test_incomplete_search_has_no_verdict(warning: str) -> None:
    with pytest.raises(SpinError, match="incomplete"):
        parse_report(f"{warning}\ndepth reached 9, errors: 0\n 12 states, stored")


@pytest.mark.parametrize(
    ("name", "violated"), [("rollback", "election safety"), ("RESTART_LOGS", None)]
)
def test_command_fails_on_unexpected_result(
    name: str, violated: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command, "search", lambda *_: Result(1, violated))
    assert main(["spec", name]) == 1


def test_command_without_spin_names_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["spec"]) == 2
    assert "apt-get install spin" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("name", [*SCENARIOS, *CONDITIONS])
def test_model_is_safe_only_with_all_conditions(name: str) -> None:
    program("spin", "spin")
    program("gcc", "gcc")
    assert main(["spec", name]) == 0
