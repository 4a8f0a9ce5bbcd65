"""Tests for ``identity.json``, including the checksum seed without which the WAL appears empty."""

from __future__ import annotations

from typing import Final

import msgspec
import pytest

from raftcache.raft.member_list import BootstrapConfig
from raftcache.storage.data_directory import DataDirectory, StorageError
from tests.support.storage import IDENTITY, NodeStorageHost

IDENTITY_FILE: Final = "/data/identity.json"


@pytest.fixture
def machine() -> NodeStorageHost:
    return NodeStorageHost(groups=1)


def reopen(machine: NodeStorageHost, layout: BootstrapConfig) -> DataDirectory:
    """Crash the node and reopen its data directory with the bootstrap settings ``layout``."""
    machine.runtime.process.crash()
    machine.runtime = machine.boot()
    identity = msgspec.structs.replace(IDENTITY, layout=layout)
    return DataDirectory(machine.runtime, "/data", identity)


def test_changed_members_setting_keeps_bootstrap_config(machine: NodeStorageHost) -> None:
    """A group that was never reconfigured stays where the original settings placed it."""
    machine.open_all()
    assert reopen(machine, BootstrapConfig(("n0", "n1"), 2)).bootstrap_config == IDENTITY.layout


def test_unused_directory_accepts_new_settings(machine: NodeStorageHost) -> None:
    """The node never joined a cluster, for example because its peers rejected it."""
    DataDirectory(machine.runtime, "/data", IDENTITY)
    layout = BootstrapConfig(("n1", "n2"), 2)
    assert reopen(machine, layout).bootstrap_config == layout


def test_checksum_seed_is_unique_and_stable(machine: NodeStorageHost) -> None:
    """The seed is preserved when the identity is rewritten with new settings."""
    seed = DataDirectory(machine.runtime, "/data", IDENTITY).wal.seed
    assert reopen(machine, BootstrapConfig(("n1", "n2"), 2)).wal.seed == seed
    assert b"n2" in machine.disk.contents()[IDENTITY_FILE]
    other = NodeStorageHost(seed=2)
    other.open_all()
    assert len({0, seed, other.wal.seed}) == 3


def test_any_bit_flip_in_identity_is_rejected(machine: NodeStorageHost) -> None:
    machine.open_all()
    machine.runtime.process.crash()
    for offset in range(len(machine.disk.contents()[IDENTITY_FILE])):
        for bit in range(8):
            machine.disk.flip(IDENTITY_FILE, offset, bit)
            with pytest.raises(StorageError):
                DataDirectory(machine.boot(), "/data", IDENTITY)
            machine.disk.flip(IDENTITY_FILE, offset, bit)
    DataDirectory(machine.boot(), "/data", IDENTITY)


def test_wal_without_identity_is_rejected(machine: NodeStorageHost) -> None:
    machine.open_all()
    machine.runtime.disk.delete(IDENTITY_FILE)
    machine.runtime.process.crash()
    with pytest.raises(StorageError, match=r"identity\.json: missing, .* empty the data directory"):
        DataDirectory(machine.boot(), "/data", IDENTITY)
