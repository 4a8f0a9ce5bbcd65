"""Operations and their results on their way between nodes: any bytes mean the same to the parts in
C as to Python."""

from __future__ import annotations

from typing import Any

from raftcache.native import ENABLED, core
from tests.support.native.pure_python import in_python

twin = in_python()


def run(data: bytes) -> None:
    """See above."""
    if not ENABLED:
        return
    for name in "decode_commands", "decode_results":
        given = decoded(core, name, data)
        assert given == decoded(twin, name, data)


def decoded(module: Any, name: str, data: bytes) -> object:
    """The meaning of the bytes, also once they were written again; ``None``: nothing."""
    decode = getattr(module, name)
    try:
        found = decode(data)
    except ValueError:
        return None
    assert [*decode(found.encode())] == [*found]
    return [*found]
