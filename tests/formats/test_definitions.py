"""The encoded types, constants and shared functions equal the recorded ones."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftcache.cache.keyspace.table import REMOVAL_BUCKETS
from raftcache.native import core
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.formats import __main__ as generator
from tests.formats import definitions
from tests.formats.recordings import ADVICE, each_version, recorded


@each_version
def test_encoded_types_are_unchanged(version: int) -> None:
    old, new = recorded(version, "types.json"), definitions.types()
    assert definitions.changed_types(old, new) == [], ADVICE
    if version == CLUSTER_VERSION:
        assert {path: new[path] for path in new if path not in old} == {}, ADVICE


@each_version
def test_constants_are_unchanged(version: int) -> None:
    old, new = recorded(version, "constants.json"), definitions.constants()
    for name in old:  # a later version may have taken over the name
        for last in reversed(range(version, CLUSTER_VERSION)):
            own_name = f"cache.version_{last}.{name.rpartition('.')[2]}"
            if own_name in new:
                new[name] = new[own_name]
    assert {name: new.get(name, value) for name, value in old.items()} == old, ADVICE


def test_recorded_removal_buckets_are_those_of_the_table() -> None:
    assert core.set_knob("removal_cells", REMOVAL_BUCKETS) == REMOVAL_BUCKETS


@each_version
def test_shared_functions_are_unchanged(version: int) -> None:
    old, new = recorded(version, "functions.json"), definitions.functions()
    assert {name: new[name] for name in old} == old, ADVICE


@pytest.mark.parametrize(
    ("fields", "options", "compatible"),
    [("ac", {}, True), ("ba", {}, False), ("a", {}, False), ("ab", {"tag": 1}, False)],
)
def test_type_comparison_ignores_only_new_names(
    fields: str, options: Any, compatible: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def describe(names: str, **config: Any) -> dict[str, list[str]]:
        kind = msgspec.defstruct(names, [(x, int) for x in names], array_like=True, **config)
        monkeypatch.setattr(definitions, "TYPES", {"message": kind})
        return definitions.types()

    changes = definitions.changed_types(describe("ab"), describe(fields, **options))
    assert (not changes) == compatible


def test_generator_never_overwrites_a_file(tmp_path: Path) -> None:
    existing = [tmp_path / name for name in generator.FILES if name != "types.json"]
    for path in existing:
        path.write_bytes(b"old")
    generator.main(tmp_path)
    with pytest.raises(SystemExit, match="needs a new cluster version"):
        generator.main(tmp_path)
    assert {path.read_bytes() for path in existing} == {b"old"}
