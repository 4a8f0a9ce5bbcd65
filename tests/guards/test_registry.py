"""Tests that every guard has a scenario, and that every defect and guarantee is covered."""

import importlib
import pkgutil
from pathlib import Path

import pytest

from jepsen_like.guards import (
    AVOIDED_DEFECTS,
    DEFECTS,
    GUARANTEES,
    GUARDS,
    UnknownGuardError,
    format_table,
    patches_of,
    without,
)
from raftcache.raft.pysyncobj.journal import Journal


def marks(name: str) -> list[pytest.Mark]:
    """Return all pytest marks called ``name`` on the tests in this package."""
    found = []
    for module in pkgutil.iter_modules([str(Path(__file__).parent)]):
        tests = vars(importlib.import_module(f"{__package__}.{module.name}")).values()
        for test in tests:
            found += [m for m in getattr(test, "pytestmark", []) if m.name == name]
    return found


def test_every_guard_has_guarded_and_unguarded_scenario() -> None:
    covered = {name for mark in marks("guards") for name in mark.args}
    assert covered == set(GUARDS)
    assert len(marks("guards")) == sum(
        mark.args == ("guarded", [True, False]) for mark in marks("parametrize")
    )


def test_every_avoided_defect_has_test() -> None:
    covered = {mark.args[0] for mark in marks("avoided_defect")}
    assert covered == {avoided.name for avoided in AVOIDED_DEFECTS}


def test_every_defect_and_guarantee_is_covered() -> None:
    entries = [*GUARDS.values(), *AVOIDED_DEFECTS]
    assert {defect for each in entries for defect in each.defects} == set(DEFECTS)
    assert {number for each in entries for number in each.guarantees} == set(GUARANTEES)
    assert set(GUARANTEES) == set(range(1, 14))


def test_names_are_unique() -> None:
    names = [*GUARDS, *(avoided.name for avoided in AVOIDED_DEFECTS)]
    assert len(set(names)) == len(names)


@pytest.mark.parametrize("name", GUARDS)
def test_guard_is_restored_after_context(name: str) -> None:
    def current() -> list[object]:
        return [vars(x).get(attribute) or getattr(x, attribute) for x, attribute, _ in patches]

    patches = patches_of(name)
    before = current()
    with pytest.raises(ZeroDivisionError), without(name):
        assert current() == [replacement for _, _, replacement in patches] != before
        raise ZeroDivisionError
    assert current() == before


def test_unknown_guard_error_lists_valid_names() -> None:
    add = Journal.add
    raises = pytest.raises(UnknownGuardError, match=r"nonsense.*available guards: .*read-index")
    with raises, without("matching-prefix", "nonsense"):
        pass
    assert Journal.add is add


def test_table_lists_all_names() -> None:
    for name in [*GUARDS, *(avoided.name for avoided in AVOIDED_DEFECTS)]:
        assert name in format_table()
