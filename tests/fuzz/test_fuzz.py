"""No bytes from a stranger surprise what reads them: kept inputs, and some new ones."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from tests.fuzz import fuzzer
from tests.fuzz.fuzzer import FaultError, corpus, fuzz, limited, names, target

SECONDS = 40.0 / len(names())
"""Forty for all of them."""


@pytest.mark.parametrize("name", names())
def test_what_was_found_once_is_no_fault_any_more(name: str) -> None:
    kept = corpus(name)
    assert kept, "a target needs inputs to begin with"
    for path in kept:
        with limited():
            target(name)(path.read_bytes())


@pytest.mark.nightly
@pytest.mark.parametrize("name", names())
def test_new_inputs_show_no_fault(name: str) -> None:
    seed = random.getrandbits(32)
    print(f"seed {seed}")
    assert fuzz(name, SECONDS, seed) > 0


def test_a_fault_is_found_and_kept(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def run(data: bytes) -> None:
        assert b"\0" not in data

    monkeypatch.setattr(fuzzer, "HERE", tmp_path)
    monkeypatch.setattr(fuzzer, "target", lambda name: run)
    with pytest.raises(FaultError) as found:
        fuzz("any", 30.0, seed=1)
    assert b"\0" in found.value.path.read_bytes()
    assert corpus("any") == [found.value.path]
