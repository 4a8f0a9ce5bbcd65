"""A data directory keeps the seed of its log's checksums, without which the log would seem to be
empty."""

from __future__ import annotations

from typing import Final

import msgspec
import pytest

from raftcache.raft.member_list import Founding
from raftcache.storage.data_directory import DataDirectory, StorageError
from tests.support.storage import IDENTITY, NodeMachine

IDENTITY_FILE: Final = "/data/identity.json"


@pytest.fixture
def machine() -> NodeMachine:
    return NodeMachine(groups=1)


def reopened(machine: NodeMachine, layout: Founding, *, any_groups: bool = False) -> DataDirectory:
    """The directory at the next start, which has these settings."""
    machine.runtime.process.crash()
    machine.runtime = machine.boot()
    identity = msgspec.structs.replace(IDENTITY, layout=layout)
    return DataDirectory(machine.runtime, "/data", identity, any_groups=any_groups)


def test_a_directory_with_another_number_of_groups_is_refused(machine: NodeMachine) -> None:
    """Its groups are others, and so are the keys in each."""
    machine.open_all()
    with pytest.raises(StorageError, match="belongs to a cluster with groups 8, not 2; use"):
        reopened(machine, Founding(("n1",), 2, 1))


def test_the_groups_on_disk_count_where_none_are_set(machine: NodeMachine) -> None:
    machine.open_all()
    assert reopened(machine, Founding(("n1",), 2, 1), any_groups=True).founding == IDENTITY.layout


def test_other_members_in_the_settings_change_nothing_of_how_it_began(machine: NodeMachine) -> None:
    """A group that has never changed is where the first settings have put it."""
    machine.open_all()
    assert reopened(machine, Founding(("n0", "n1"), 8, 2)).founding == IDENTITY.layout


def test_a_directory_that_was_in_no_cluster_takes_other_settings(machine: NodeMachine) -> None:
    """Its node has waited for the others, which have refused it."""
    DataDirectory(machine.runtime, "/data", IDENTITY).group_log(7)
    machine.run()
    directory = reopened(machine, Founding(("n1",), 2, 1))
    machine.run()
    assert directory.founding.groups == 2 and directory.groups == []


def test_each_directory_has_a_seed_of_its_own_and_keeps_it(machine: NodeMachine) -> None:
    """Also when its identity is written again, with other settings before it was in a cluster."""
    seed = DataDirectory(machine.runtime, "/data", IDENTITY).wal.seed
    assert reopened(machine, Founding(("n1", "n2"), 2, 2)).wal.seed == seed
    assert b"n2" in machine.disk.contents()[IDENTITY_FILE]
    other = NodeMachine(seed=2)
    other.open_all()
    assert len({0, seed, other.wal.seed}) == 3


def test_any_flipped_bit_of_the_identity_is_refused(machine: NodeMachine) -> None:
    machine.open_all()
    machine.runtime.process.crash()
    for at in range(len(machine.disk.contents()[IDENTITY_FILE])):
        for bit in range(8):
            machine.disk.flip(IDENTITY_FILE, at, bit)
            with pytest.raises(StorageError):
                DataDirectory(machine.boot(), "/data", IDENTITY)
            machine.disk.flip(IDENTITY_FILE, at, bit)
    DataDirectory(machine.boot(), "/data", IDENTITY)


def test_a_log_without_its_identity_is_refused(machine: NodeMachine) -> None:
    machine.open_all()
    machine.runtime.disk.delete(IDENTITY_FILE)
    machine.runtime.process.crash()
    with pytest.raises(StorageError, match=r"identity\.json: missing, .* empty the data directory"):
        DataDirectory(machine.boot(), "/data", IDENTITY)
