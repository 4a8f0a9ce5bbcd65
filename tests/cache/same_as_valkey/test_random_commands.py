"""Every declared command answers as Valkey does, in RESP2 and RESP3."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftcache.cache import COMMANDS
from tests.cache.same_as_valkey.comparison import GENERATORS, compare
from tests.cache.same_as_valkey.families import FAMILIES
from tests.support.valkey import Valkey, running

RUNS = 16
EXHAUSTIVE_RUNS = 1000


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    with running() as server:
        yield server


def test_every_declared_command_has_a_generator() -> None:
    """Those on strings are compared through a node, in ``tests/server/resp``."""
    declared = {each.name for each in COMMANDS if each.kind is not bytes}
    assert declared - set(GENERATORS) == set()


@pytest.mark.parametrize("family", FAMILIES)
def test_random_commands_get_the_same_replies(valkey: Valkey, family: str) -> None:
    compare(valkey, family, range(RUNS))


@pytest.mark.nightly
@pytest.mark.parametrize("family", FAMILIES)
def test_random_commands_get_the_same_replies_exhaustive(valkey: Valkey, family: str) -> None:
    answered = compare(valkey, family, range(RUNS, RUNS + EXHAUSTIVE_RUNS))
    assert not [name for name in FAMILIES[family].generators if not answered[name]]
