"""Limits on the structure of a JSON body, checked in steps before it is decoded.

msgspec decodes in one step. It accepts a field any number of times, and its error for an unknown
field or ``op`` needs up to 12 times the size of the name.
"""

import re
from typing import Final

from raftcache.runtime.tick import Tick
from raftcache.server.http.problems import ProblemError, ProblemType, bad_request

MAX_ELEMENTS: Final = 131_072
"""Limits the array elements and object fields, counted by the commas between them."""
CHUNK_BYTES: Final = 64 * 1024
_OP_FIELD: Final = re.compile(rb"(o|\\u006[fF])(p|\\u0070)")


async def check_structure(body: bytes, tick: Tick) -> None:
    """Raise ``ProblemError`` for too many elements, or a name that spans a whole chunk."""
    commas = 0
    escape = b""
    separator = b""
    recent = [b"", b""]  # the first bytes of the last two strings
    in_string = after_long_string = False
    for start in range(0, len(body), CHUNK_BYTES):
        if tick.exhausted:
            await tick.pause()
        chunk = escape + body[start : start + CHUNK_BYTES]
        if b"\\" in chunk:
            chunk = chunk.replace(b"\\\\", b"").replace(b'\\"', b"")
        escape = b"\\" if chunk.endswith(b"\\") else b""
        parts = chunk.removesuffix(escape).split(b'"')
        outside = b"".join(parts[in_string::2]).lstrip()
        if after_long_string and outside.startswith(b":"):
            raise bad_request("The body has an unknown, very long field. Nothing was applied.")
        is_long = in_string and len(parts) == 1
        if is_long and separator == b":" and _OP_FIELD.fullmatch(recent[0]):
            raise bad_request("The body has an unknown, very long op. Nothing was applied.")
        after_long_string = is_long or (after_long_string and not outside)
        strings = parts[not in_string :: 2]
        if in_string:
            strings[0] = recent.pop() + strings[0]
        recent = [each[:16] for each in (*recent, *strings[-2:])[-2:]]
        separator = outside.rstrip()[-1:] or separator
        in_string ^= len(parts) % 2 == 0
        commas += outside.count(b",")
        if commas > MAX_ELEMENTS:
            raise ProblemError(
                ProblemType.BATCH_TOO_LARGE,
                f"The body has more than {MAX_ELEMENTS} JSON elements, so nothing was applied."
                " Split the request.",
            )
