"""Storage of function libraries (``FUNCTION LOAD``).

Group 0 stores all libraries as a single value outside its keyspace. They are therefore as durable
as any write, and are never evicted or flushed with the keys. The value starts with the SHA-1 of its
contents. Before each use, a node sends its cached digest and receives the value only if it has
changed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from raftcache.cache.ops import DIGEST_BYTES, ReadLibraries, Result, Status, WriteLibraries
from raftcache.cluster.batches import FinishCallback
from raftcache.compat.redis.scripting.script_cache import Source
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.replies import RedisError

GROUP: Final = 0
MAX_BYTES: Final = 1024 * 1024
"""Maximum total size of all libraries."""


class Function(msgspec.Struct, array_like=True, frozen=True):
    """The metadata of a function, as registered by its library."""

    name: bytes
    description: bytes | None
    flags: list[bytes]


class Library(msgspec.Struct, array_like=True, frozen=True):
    """A function library. ``source`` includes the shebang line that declares ``name``."""

    name: bytes
    source: bytes
    functions: list[Function]


FunctionTable = Mapping[bytes, tuple[Source, Function]]
"""The library and the metadata of each function, by lowercase name."""

_decode: Final = msgspec.msgpack.Decoder(list[Library]).decode


def decode_libraries(value: bytes) -> Sequence[Library]:
    """Decode the libraries from their stored value."""
    libraries: Sequence[Library] = _decode(value[DIGEST_BYTES:]) if value else ()
    return libraries


def make_write(before: bytes, libraries: Sequence[Library]) -> WriteLibraries:
    """Return the conditional write that replaces the stored value ``before`` with ``libraries``.

    Raises:
        RedisError: The libraries exceed ``MAX_BYTES``.
    """
    data = msgspec.msgpack.encode(libraries)
    if len(data) > MAX_BYTES:
        raise RedisError(
            f"ERR the function libraries would exceed {MAX_BYTES} bytes in total; delete unused"
            " libraries"
        )
    value = hashlib.sha1(data).digest() + data if libraries else b""
    return WriteLibraries(before[:DIGEST_BYTES], value)


class LibraryCache:
    """A node's cache of the Lua function libraries, which are stored in group 0 (the metadata
    group).
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._value = b""
        """The encoded function libraries, as last read from group 0."""
        self._parsed: tuple[bytes, Sequence[Library]] = b"", ()
        self._functions: tuple[bytes, FunctionTable] = b"", {}

    def read(self, deadline: float, finish: FinishCallback) -> None:
        """Read the encoded function libraries from group 0, and call ``finish`` with the result.

        The libraries are transferred only if they differ from the cached copy.
        """
        cached = self._value

        def on_result(results: Sequence[Result]) -> None:
            (result,) = results
            if result.status is Status.OK:
                self._value = cached if result.value is None else result.value
                result = Result(Status.OK, value=self._value)
            finish((result,))

        request = ReadLibraries(cached[:DIGEST_BYTES])
        self._backend.service.submit((request,), deadline, on_result, group=GROUP)

    def parse(self, value: bytes) -> Sequence[Library]:
        """Decode the libraries from their stored value, caching the last result."""
        if self._parsed[0] != (digest := value[:DIGEST_BYTES]):
            self._parsed = digest, decode_libraries(value)
        return self._parsed[1]

    def functions(self, value: bytes) -> FunctionTable:
        """Return the functions of the libraries that are encoded in ``value``.

        The last result is cached.
        """
        if self._functions[0] != (digest := value[:DIGEST_BYTES]):
            table = {}
            for library in self.parse(value):
                source = self._backend.redis.scripts.source_of(library.source)
                table.update({each.name.lower(): (source, each) for each in library.functions})
            self._functions = digest, table
        return self._functions[1]
