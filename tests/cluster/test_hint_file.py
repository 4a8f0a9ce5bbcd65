"""Error handling of hint files. Script persistence itself is tested in
``tests/compat/redis/server``.
"""

from pathlib import Path

import pytest

from raftcache.cluster.hint_file import MAGIC, HintFile
from raftcache.runtime.effects import AsyncioRuntime


@pytest.mark.parametrize(
    "content", [b"", b"\x91\xc4\x08no magic", MAGIC + b"\x91", MAGIC + b"\x91\x01"]
)
async def test_hint_file_damaged_reads_as_empty(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "scripts"
    path.write_bytes(content)
    runtime = AsyncioRuntime()
    assert HintFile(runtime, str(path)).read() == []
    runtime.close()
