"""Tests of the WAL writer thread: durability of completed writes, and error reporting."""

import asyncio
import errno
import time
from pathlib import Path

import pytest

from raftcache.native import core
from raftcache.runtime.effects import AsyncioRuntime


async def test_wal_writer_writes_blocks_at_their_offsets_in_several_files(
    tmp_path: Path,
) -> None:
    runtime = AsyncioRuntime(writer=core.BlockWriter())
    paths = [tmp_path / "log", tmp_path / "members"]
    log, members = (runtime.disk.create(str(path)) for path in paths)
    for i in range(50):
        first = runtime.write_durably(log, b"%04d" % i, 4 * i)
        await asyncio.gather(first, runtime.write_durably(members, b"%04d" % i, 0))
    assert paths[0].read_bytes() == b"".join(b"%04d" % i for i in range(50))
    assert paths[1].read_bytes() == b"0049"
    runtime.close()


async def test_wal_writer_reports_disk_error_and_continues(
    tmp_path: Path,
) -> None:
    runtime = AsyncioRuntime(writer=core.BlockWriter())
    full = runtime.disk.open("/dev/full")
    good = runtime.disk.create(str(tmp_path / "log"))
    with pytest.raises(OSError, match="No space left") as caught:
        await runtime.write_durably(full, b"block", 0)
    assert caught.value.errno == errno.ENOSPC
    await runtime.write_durably(good, b"block", 0)
    assert (tmp_path / "log").read_bytes() == b"block"
    runtime.close()


async def test_wal_writer_completes_pending_write_on_close(tmp_path: Path) -> None:
    runtime = AsyncioRuntime(writer=core.BlockWriter())
    written = runtime.write_durably(runtime.disk.create(str(tmp_path / "log")), b"block", 0)
    runtime.close()
    await written


def test_wal_writer_thread_outlives_its_python_object(tmp_path: Path) -> None:
    """The object can be deallocated during a write, as at interpreter shutdown."""
    writer = core.BlockWriter()
    path = tmp_path / "log"
    size = 32 * 1024 * 1024
    with path.open("wb") as file:
        writer.write(file.fileno(), b"x" * size, 0)
        del writer
        deadline = time.monotonic() + 60
        while path.stat().st_size < size:
            assert time.monotonic() < deadline
    assert path.read_bytes() == b"x" * size
