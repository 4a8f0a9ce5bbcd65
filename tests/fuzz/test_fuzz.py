"""Runs of every fuzz target on its saved corpus and on new inputs."""

import random
from pathlib import Path

import pytest

from tests.fuzz import fuzzer
from tests.fuzz.fuzzer import FuzzFailureError, corpus, cpu_time_limit, fuzz, target, target_names

SECONDS = 40.0 / len(target_names())
"""Fuzzing time per target, for a total of 40 s."""


@pytest.mark.parametrize("name", target_names())
def test_fuzz_corpus_passes(name: str) -> None:
    paths = corpus(name)
    assert paths, "every target needs seed inputs"
    for path in paths:
        with cpu_time_limit():
            target(name)(path.read_bytes())


@pytest.mark.nightly
@pytest.mark.parametrize("name", target_names())
def test_fuzz_new_inputs_pass(name: str) -> None:
    seed = random.getrandbits(32)
    print(f"seed {seed}")
    assert fuzz(name, SECONDS, seed) > 0


def test_fuzzer_finds_and_saves_failing_input(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def run(data: bytes) -> None:
        assert b"\0" not in data

    monkeypatch.setattr(fuzzer, "HERE", tmp_path)
    monkeypatch.setattr(fuzzer, "target", lambda name: run)
    with pytest.raises(FuzzFailureError) as found:
        fuzz("any", 30.0, seed=1)
    assert b"\0" in found.value.path.read_bytes()
    assert corpus("any") == [found.value.path]
