"""Tests for ``identity.json``, including the checksum seed without which the WAL appears empty."""

from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
import pytest

from raftcache.raft.member_list import BootstrapConfig, MemberList
from raftcache.raft.transport.identity import MembershipState
from raftcache.runtime.cluster_version import CLUSTER_VERSION, MIN_CLUSTER_VERSION, ReleaseError
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage.data_directory import DATA_FORMAT, DataDirectory, StorageError
from tests.support.storage import IDENTITY, NodeStorageHost, contents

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


@pytest.mark.parametrize(
    ("data_format", "version", "error"),
    [
        (DATA_FORMAT - 1, CLUSTER_VERSION, "has format .* Nothing was modified. To keep the data"),
        (DATA_FORMAT + 1, CLUSTER_VERSION, "has format .* Nothing was modified. To keep the data"),
        (DATA_FORMAT, MIN_CLUSTER_VERSION - 1, "has cluster version .* modified. To keep the data"),
        (DATA_FORMAT, CLUSTER_VERSION + 1, "requires a later release. Install .* was not modified"),
    ],
)
async def test_directory_of_another_version_is_rejected_unmodified(
    data_format: int, version: int, error: str, tmp_path: Path
) -> None:
    with closing(AsyncioRuntime()) as runtime:
        with closing(DataDirectory(runtime, str(tmp_path), IDENTITY)) as data:
            data.members.write(MembershipState("id", member_list=MemberList(1, (), 1, version)))
        if data_format != DATA_FORMAT:
            file = tmp_path / "identity.json"
            fields = msgspec.json.decode(file.read_bytes()) | {"format": data_format, "new": 0}
            file.write_bytes(msgspec.json.encode(fields))
        (tmp_path / "lock").unlink()
        before = contents(tmp_path)
        with pytest.raises((StorageError, ReleaseError), match=error):
            DataDirectory(runtime, str(tmp_path), IDENTITY)
        assert contents(tmp_path) == before
