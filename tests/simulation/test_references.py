"""Tests that the names and messages that the simulator cites in strings exist in raftcache.

A stale reference raises no error during a run. It silently disables a check or a fault.
"""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import raftcache
from jepsen_like import simulation
from jepsen_like.simulation import knobs
from jepsen_like.simulation.cluster import COUNTED_LOGS
from jepsen_like.simulation.coverage import COUNTERS
from jepsen_like.simulation.faults.membership import LEADER_STEP_MARKS, MOVE_STEP_MARKS
from jepsen_like.simulation.focus import FOCUSES, code_of
from jepsen_like.simulation.marks import ALWAYS_ENABLED, all_marks
from jepsen_like.simulation.workloads.backups import BOOSTED_POINTS
from jepsen_like.waivers import WAIVERS
from tests.support.jepsen.census import GAUGES

RAFTCACHE = Path(raftcache.__path__[0])
SIMULATION = Path(simulation.__path__[0])


@cache
def parse(path: Path) -> list[ast.AST]:
    """Return all syntax nodes of a module, or of all modules in a directory."""
    files = [path] if path.is_file() else [*path.rglob("*.py"), *path.rglob("*.pyi")]
    return [node for file in files for node in ast.walk(ast.parse(file.read_bytes()))]


@pytest.fixture(scope="module", autouse=True)
def free_syntax_trees() -> Iterator[None]:
    """The trees would slow down every later garbage collection."""
    yield
    parse.cache_clear()


def first_arguments(path: Path, method: str) -> set[object]:
    """Return the constants that the code in ``path`` passes as the first argument of ``method``."""
    return {
        node.args[0].value
        for node in parse(path)
        if isinstance(node, ast.Call) and getattr(node.func, "attr", None) == method
        if node.args and isinstance(node.args[0], ast.Constant)
    }


def literals(path: Path) -> list[str]:
    """Return the string literals in ``path``, excluding docstrings."""
    docstrings = {node.value for node in parse(path) if isinstance(node, ast.Expr)}
    return [
        node.value
        for node in parse(path)
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings
    ]


def test_census_gauges_name_existing_attributes() -> None:
    attributes = {getattr(node, "attr", "").removeprefix("_") for node in parse(RAFTCACHE)}
    assert GAUGES - attributes == set()


def test_knobs_name_existing_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    assert set(knobs.RARELY_REACHED_MODULES) <= knobs.KNOBS.keys()
    monkeypatch.setattr(knobs, "FREQUENT_PROBABILITY", 1.0)
    with knobs.randomized_knobs(1, 1.0):  # raises an error for an unknown name
        pass


def test_triggers_name_existing_marks() -> None:
    names = (*MOVE_STEP_MARKS, *LEADER_STEP_MARKS)
    assert [name for name in names if all_marks().get(name) != "mark"] == []


def test_focuses_name_existing_modules() -> None:
    paths = [RAFTCACHE / module.replace(".", "/") for module in code_of(FOCUSES)]
    assert [path for path in paths if not (path.is_dir() or path.with_suffix(".py").exists())] == []


def test_boosts_name_existing_buggify_points() -> None:
    points = {name for name, kind in all_marks().items() if kind == "buggify"}
    assert {*ALWAYS_ENABLED, *BOOSTED_POINTS} - points == set()
    boosted = first_arguments(SIMULATION, "boost_buggify")
    assert boosted
    assert boosted - points - {path.name for path in RAFTCACHE.iterdir()} == set()


def test_counted_log_events_occur_in_source() -> None:
    assert COUNTED_LOGS.keys() - literals(RAFTCACHE) == set()


def test_coverage_counters_are_incremented() -> None:
    coverage = SIMULATION / "coverage.py"
    paths = [*SIMULATION.rglob("*.py"), *SIMULATION.with_name("workloads").rglob("*.py")]
    cited = {text for path in paths if path != coverage for text in literals(path)}
    assert set(COUNTERS) - cited - all_marks().keys() == set()
    assert WAIVERS.keys() - cited == set()


@pytest.mark.parametrize(
    ("fragment", "checker", "source"),
    [
        ("no capacity", "invariants/membership.py", "cluster/control/planner.py"),
        ("removed", "invariants/membership.py", "cluster/status.py"),
        ("raftcache bootstrap", "disasters/operator.py", "cluster/control/bootstrap.py"),
    ],
)
def test_message_fragment_occurs_in_source(fragment: str, checker: str, source: str) -> None:
    assert fragment in literals(SIMULATION / checker)
    assert any(fragment in text for text in literals(RAFTCACHE / source))
