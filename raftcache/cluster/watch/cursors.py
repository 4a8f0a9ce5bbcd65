"""Watch cursors: tokens that identify a position in the log of every watched group.

A cursor is the unpadded base64url encoding of three parts:

1. A checksum of the other parts and of the cursor's *context*: the cluster ID, what is watched,
   and its first group.
2. A digest of the positions. Listing the complete positions of 256 groups could exceed the size
   limit of an HTTP header. A node looks them up in its histories.
3. The log indexes of the positions, as a MessagePack array.

The checksum detects accidents, not attacks. A client gains nothing from forging a cursor, because
its permissions apply to all events.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from raftcache.cluster.messages import LogPosition

_DIGEST_BYTES: Final = 8
_SYNTAX: Final = re.compile(r"[\w-]{24,}", re.ASCII)
_encode: Final = msgspec.msgpack.Encoder().encode


class MalformedCursorError(ValueError):
    """A string is not a syntactically valid watch cursor."""


class Cursor(NamedTuple):
    """A decoded watch cursor, from which a client resumes a stream."""

    digest: bytes
    indexes: list[int]

    def matches(self, positions: Sequence[LogPosition]) -> bool:
        """Return whether the cursor was issued for exactly these log positions."""
        return _digest(_encode(positions)) == self.digest


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()


def context_of(cluster_id: str, *scope: object) -> bytes:
    """Return a cursor's context: a digest of the cluster ID and of what is watched."""
    return _digest(_encode((cluster_id, *scope)))


def encode_positions(positions: Sequence[LogPosition]) -> bytes:
    """Encode the log positions of the watched groups as the body of a watch cursor."""
    return _digest(_encode(positions)) + _encode([each.index for each in positions])


def encode_cursor(context: bytes, body: bytes) -> str:
    """Return the cursor for ``body``, with a checksum that binds it to ``context``."""
    return urlsafe_b64encode(_digest(context + body) + body).rstrip(b"=").decode()


def parse_cursor(text: str) -> bytes:
    """Return the input for ``decode_cursor``, or raise ``MalformedCursorError``."""
    if not _SYNTAX.fullmatch(text) or len(text) % 4 == 1:
        raise MalformedCursorError
    return urlsafe_b64decode(text + "==")


def decode_cursor(context: bytes, data: bytes, groups: int) -> Cursor | None:
    """Decode a cursor, or return None if it has another context or number of groups."""
    checksum = data[:_DIGEST_BYTES]
    body = data[_DIGEST_BYTES:]
    if checksum != _digest(context + body):
        return None
    try:
        indexes = msgspec.msgpack.decode(body[_DIGEST_BYTES:], type=list[int])
    except msgspec.MsgspecError:
        return None
    return Cursor(body[:_DIGEST_BYTES], indexes) if len(indexes) == groups else None
