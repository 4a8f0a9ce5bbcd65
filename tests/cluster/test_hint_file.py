"""The file with Redis clients' scripts. That it does what it is for: ``tests/server/resp``."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftcache.cluster.hint_file import MAGIC, SideFile
from raftcache.runtime.effects import AsyncioRuntime


@pytest.mark.parametrize(
    "content", [b"", b"\x91\xc4\x08no magic", MAGIC + b"\x91", MAGIC + b"\x91\x01"]
)
async def test_a_damaged_file_is_as_good_as_none(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "scripts"
    path.write_bytes(content)
    runtime = AsyncioRuntime()
    assert SideFile(runtime, str(path)).read() == []
    runtime.close()
