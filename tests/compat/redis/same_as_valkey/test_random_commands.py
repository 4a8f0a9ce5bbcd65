"""Tests that every declared command replies like Valkey, in RESP2 and RESP3."""

from collections.abc import Iterator

import pytest

from raftcache.compat.redis.commands.spec import TABLE
from tests.compat.redis.same_as_valkey.comparison import GENERATORS, compare
from tests.compat.redis.same_as_valkey.families import FAMILIES
from tests.support.valkey import Valkey, run_server

RUNS = 16
EXHAUSTIVE_RUNS = 150


@pytest.fixture(scope="module")
def valkey() -> Iterator[Valkey]:
    with run_server() as server:
        yield server


def test_every_declared_command_has_a_generator() -> None:
    """String commands and dumps are compared through a node instead, in
    ``tests/compat/redis/server``.
    """
    declared = {
        each.name for each in TABLE.values() if each.kind and each.group not in ("string", "bitmap")
    }
    assert declared - set(GENERATORS) == {"dump", "restore"}


@pytest.mark.parametrize("family", FAMILIES)
def test_random_commands_match_valkey(valkey: Valkey, family: str) -> None:
    compare(valkey, family, range(RUNS))


@pytest.mark.nightly
@pytest.mark.parametrize("family", FAMILIES)
def test_random_commands_match_valkey_exhaustive(valkey: Valkey, family: str) -> None:
    successes = compare(valkey, family, range(RUNS, RUNS + EXHAUSTIVE_RUNS))
    assert not [name for name in FAMILIES[family].generators if not successes[name]]
