"""msgspec as the model of the codecs in C."""

from typing import Any

import msgspec

from raftcache.cache.ops import LogCommand, Read, Result, Write
from raftcache.native import core

decode_command = msgspec.msgpack.Decoder(LogCommand).decode


def decoded(decode: Any, data: bytes) -> Any:
    """Return the decoded ``data``, or None if it is invalid."""
    try:
        return decode(data)
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None


def assert_batches_decode_like_msgspec(data: bytes) -> None:
    """Decode ``data`` as operations and as results. Valid ones must survive re-encoding."""
    for decode, kind in (
        (core.decode_commands, list[Read | Write]),
        (core.decode_results, list[Result]),
    ):
        expected = decoded(msgspec.msgpack.Decoder(kind).decode, data)
        if (found := decoded(decode, data)) is None:
            assert expected is None
        else:
            assert [*found] == [*decode(found.encode())] == expected
