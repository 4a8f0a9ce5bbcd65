"""Tests of the backup file format and storage back ends. They need no cluster."""

import io
import os
import stat
import tracemalloc
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from raftcache.cache.engine.records import StringRecord, encode_page
from raftcache.cache.ops import Restore, Status
from raftcache.tools.backup import file, storage
from raftcache.tools.backup.file import MAGIC, BackupHeader, BackupReader, BackupWriter, SavedUser
from raftcache.tools.errors import BackupError, UsageError
from tests.support.cache.commands import Server
from tests.support.cache.records import contents, filled, pages_of
from tests.support.cli.runner import raftcache
from tests.support.docs.pages import blocks
from tests.support.paths import ROOT

GOLDEN = ROOT / "tests/tools/backup/data/format-1.backup"
"""A backup of ``filled(3)`` written by release 0.1. This file must never change."""
HEADER = BackupHeader("golden", "0.1.0", 1_800_000_001_000, [SavedUser(b"user ann on")])


def encode_backup(*pages: bytes) -> list[bytes]:
    """Encode a backup and return its preamble and frames as separate items."""
    parts: list[bytes] = []
    writer = BackupWriter(parts.append, HEADER)
    for page in pages:
        writer.add(page)
    writer.end()
    return parts


def read(data: bytes) -> list[bytes]:
    return [page for page, _ in BackupReader(io.BytesIO(data).read, "it").pages()]


def test_backup_from_first_release_is_restorable() -> None:
    server = Server()
    assert BackupReader(io.BytesIO(GOLDEN.read_bytes()).read, "it").header == HEADER
    for page in read(GOLDEN.read_bytes()):
        assert server.apply(Restore(b"", page)).status is Status.OK
    assert contents(server) == contents(filled(3))


def test_backup_format_matches_documentation(tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(blocks("docs/reference/backup-format.md", "python")[0].text, names)
    (tmp_path / "new").write_bytes(b"".join(encode_backup(*pages_of(filled(3)))))
    records = [*names["records"](tmp_path / "new")]
    # Key order depends on the eviction policy and is not part of the format.
    by_key = itemgetter(1)
    assert sorted(records, key=by_key) == sorted(names["records"](GOLDEN), key=by_key)
    assert ["string", b"string", 1_800_000_050_000, b"\xff\0", 7] in records
    assert ["list", b"list", 0, 29, 0, [b"1", b"2", b"3", b"1", b"1"]] in records


def test_reader_detects_any_flipped_bit_or_truncation() -> None:
    data = GOLDEN.read_bytes()
    for offset in range(len(data)):
        for corrupted in (
            data[:offset],
            data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :],
        ):
            with pytest.raises(BackupError):
                read(corrupted)
    with pytest.raises(BackupError, match="unexpected data after the last frame"):
        read(data + b"\0")
    with pytest.raises(
        BackupError, match="uses format version 2, but this release supports only version 1"
    ):
        read(MAGIC + b"\0\2")


@pytest.mark.parametrize("order", [(2,), (3, 2), (2, 2), (2, 3, 3)])
def test_reader_detects_missing_or_reordered_pages(order: tuple[int, ...]) -> None:
    parts = encode_backup(*(encode_page([StringRecord(key, 0, b"")]) for key in (b"a", b"b")))
    with pytest.raises(BackupError, match="missing or out of order"):
        read(b"".join(parts[index] for index in (0, 1, *order, 4)))


@pytest.mark.parametrize("kind", ["head", "page"])
def test_reader_stops_decompressing_at_the_frame_limit(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = bytes(4_000_000)
    parts = list[bytes]()
    writer = BackupWriter(
        parts.append, BackupHeader("c", "0", 0, [SavedUser(large)] if kind == "head" else [])
    )
    writer.add(encode_page([StringRecord(b"k", 0, large)]))
    writer.end()
    monkeypatch.setattr(file, "DEFAULT_MAX_FRAME_BYTES", 100_000)
    tracemalloc.start()
    try:
        with pytest.raises(BackupError, match="larger than 100,000 bytes"):
            read(b"".join(parts))
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
    if kind == "page":
        assert len([*BackupReader(io.BytesIO(b"".join(parts)).read, "it").pages(5_000_000)]) == 1


@pytest.mark.slow
def test_verify_backup_needs_no_cluster() -> None:
    result = raftcache("verify-backup", str(GOLDEN))
    assert (result.returncode, result.stdout.decode()) == (
        0,
        f"{GOLDEN} is valid: 9 keys and 1 user from cluster 'golden' as of"
        " 2027-01-15 08:00:01 UTC.\n",
    )
    result = raftcache("verify-backup", "-", stdin=GOLDEN.read_bytes()[:-1])
    assert (result.returncode, result.stdout) == (1, b"")
    assert b"is truncated" in result.stderr


@pytest.fixture(params=["file", "fsspec"])
def location(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    yield f"{'local://' * (request.param == 'fsspec')}{tmp_path}/backup"
    assert os.listdir(tmp_path) == ["backup"]


def test_existing_backup_is_kept_until_replacement_is_complete(location: str) -> None:
    def read_back() -> bytes:
        with storage.open_for_reading(location, seekable=False) as source:
            return source.read(100)

    with storage.open_for_writing(location) as write:
        write(b"first")
    with pytest.raises(KeyboardInterrupt), storage.open_for_writing(location) as write:
        write(bytes(100_000))
        assert read_back() == b"first"
        raise KeyboardInterrupt
    assert read_back() == b"first"
    with storage.open_for_writing(location) as write:
        write(b"second")
    assert read_back() == b"second"


def test_interrupt_while_creating_the_file_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create(name: Path, *_: object, **__: object) -> None:
        name.touch()
        raise KeyboardInterrupt

    monkeypatch.setattr(storage, "open", create, raising=False)
    with pytest.raises(KeyboardInterrupt), storage.open_for_writing(str(tmp_path / "backup")):
        pass
    assert not [*tmp_path.iterdir()]


def test_backup_file_is_readable_only_by_owner(tmp_path: Path) -> None:
    with storage.open_for_writing(str(tmp_path / "backup")):
        pass
    assert stat.S_IMODE((tmp_path / "backup").stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("location", "reason"),
    [
        ("/dev/full", "No space left on device"),
        ("/no/such/directory", "No such file or directory"),
        ("/", "Is a directory"),
        ("nothing://bucket/key", "Protocol not known"),
        ("sftp://ann:secret@host/key", "URLs must not contain a password"),
        ("http://127.0.0.1:8001", "use --url to specify the cluster"),
    ],
)
def test_unwritable_destination_reports_reason(location: str, reason: str) -> None:
    errors = BackupError, UsageError
    with pytest.raises(errors, match=reason), storage.open_for_writing(location) as write:
        write(b"data")
