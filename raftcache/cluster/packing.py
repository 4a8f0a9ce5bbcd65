"""Transport of very large operations in chunks.

Any loop over a million operations or arguments blocks the event loop for too long, and so does
copying a message of 100 MB. The client's node therefore encodes a large transaction in chunks, and
submits it as one ``Packed`` operation. Routing does not look into the chunks, and forwarding sends
them one at a time. The node that evaluates the transaction decodes them in its fiber, and returns
the results in chunks as well.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.engine import staging
from raftcache.cache.engine.fiber import checkpoint
from raftcache.cache.engine.long_replies import PLACEHOLDER
from raftcache.cache.ops import (
    Atomic,
    Call,
    Effects,
    Eval,
    Packed,
    Prepare,
    Result,
    SetMany,
    Simple,
    Stage,
    Status,
)
from raftcache.cache.types.collection import array_header
from raftcache.cache.types.meter import Meter
from raftcache.cluster.batches import size_of

CHUNK_ITEMS: Final = 2048
CHUNK_BYTES: Final = 1024 * 1024
"""Size at which a chunk is full, in bytes. It is also full at ``CHUNK_ITEMS`` items."""
_MAX_COPIED_BYTES: Final = 4096
"""Maximum size of a result value that is copied into a chunk."""
_BIN_32: Final = b"\xc6"
"""MessagePack marker of a byte string with a 32-bit length."""

_Item = bytes | tuple[bytes, bytes]
"""An argument of a command or script, or a key-value pair of a ``SetMany``."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_chunk: Final = msgspec.msgpack.Decoder(tuple[list[_Item], list[Simple]]).decode
_decode_results: Final = msgspec.msgpack.Decoder(list[Result]).decode
_decode_stage: Final = msgspec.msgpack.Decoder(Stage).decode


def in_chunks[T](items: Iterable[T], size: Callable[[T], int], max_size: int) -> Iterator[list[T]]:
    """Yield ``items`` in non-empty lists of at most ``max_size``, or of one larger item."""
    chunk = list[T]()
    total = 0
    for item in items:
        total += (own := size(item))
        if chunk and total > max_size:
            yield chunk
            chunk = []
            total = own
        chunk.append(item)
    if chunk:
        yield chunk


# -- operations


class Packer:
    """A builder of ``Packed.chunks``. Its generators yield after each chunk.

    A chunk holds either operations, or further items for the last operation of the earlier chunks.
    """

    def __init__(self) -> None:
        self.count = self.size = 0
        """Number of operations added so far, and total size of their keys and values in bytes."""
        self._chunks: list[bytes] = []
        self._ops: list[Simple] = []
        self._flushed_size = 0

    def add(self, op: Simple) -> Iterator[None]:
        self.count += 1
        items = _items_of(op)
        if len(items) > CHUNK_ITEMS or ((size := size_of(op)) > CHUNK_BYTES and items):
            self._ops.append(_with_items(op, ()))
            yield from self.extend(op)
            return
        self._ops.append(op)
        self.size += size
        if len(self._ops) >= CHUNK_ITEMS or self.size - self._flushed_size >= CHUNK_BYTES:
            self._flush()
            yield

    def extend(self, op: Simple) -> Iterator[None]:
        """Append the arguments or key-value pairs of ``op`` to those of the last operation."""
        self._flush()
        items = _items_of(op)
        start = 0
        count = CHUNK_ITEMS
        while run := items[start : start + count]:
            size = size_of(SetMany(run)) if type(op) is SetMany else sum(map(len, run))
            if size > CHUNK_BYTES and len(run) > 1:
                count = len(run) // 2
                continue
            self._chunks.append(_encode((run, ())))
            self._flushed_size = self.size = self.size + size
            start += len(run)
            count = min(CHUNK_ITEMS, 2 * count)
            yield

    def _flush(self) -> None:
        if self._ops:
            self._chunks.append(_encode(((), self._ops)))
            self._ops = []
            self._flushed_size = self.size

    def finish(self) -> list[bytes]:
        """Return the chunks, and keep no reference to them."""
        self._flush()
        chunks = self._chunks
        self._chunks = []
        return chunks


def _items_of(op: Simple) -> tuple[Any, ...]:
    return op.items if type(op) is SetMany else op.args if isinstance(op, Call | Eval) else ()


def _with_items(op: Any, items: tuple[Any, ...]) -> Any:
    return replace(op, items=items) if type(op) is SetMany else replace(op, args=items)


def read_operations(chunks: list[bytes], ops: list[Simple]) -> Iterator[None]:
    """Move the operations from ``chunks`` to ``ops``, and yield after each chunk."""
    items: list[Any] = []
    chunks.append(_encode(((), ())))
    chunks.reverse()
    while chunks:
        more, following = _decode_chunk(chunks.pop())
        if more:
            items += more
        elif items:
            items[:0] = _items_of(ops[-1])
            ops[-1] = _with_items(ops[-1], tuple(items))
            yield
            items = []
        ops += following
        yield


def operations_in(chunk: bytes) -> tuple[Simple, ...]:
    """Decode one chunk, without the arguments that continue an earlier command."""
    items, ops = _decode_chunk(chunk)
    pairs = tuple([each for each in items if isinstance(each, tuple)])
    return (SetMany(pairs),) if pairs else tuple(ops)


def unpack(op: Packed) -> Atomic:
    """Decode the original transaction, letting the event loop run between chunks."""
    ops: list[Simple] = []
    for _ in read_operations([*op.chunks], ops):
        checkpoint()
    return replace(op.empty, ops=tuple(ops))


# -- results


def pack_result(result: Result) -> Result:
    """Encode the results of a large transaction in chunks, letting the event loop run in between.

    Each item in the ``parts`` of the returned result is one chunk. A chunk normally has several
    encoded results in its ``value``. A result with nested parts, a long value or a deferred reply
    is not copied, and is instead the only item in the ``parts`` of its own chunk.
    """
    chunks: list[Result] = []
    run: list[Result] = []

    def flush() -> None:
        if run:
            chunks.append(Result(Status.OK, value=_encode(run)))
            run.clear()
            checkpoint()

    for part in result.parts:
        if part.parts or part.flags == PLACEHOLDER or len(part.value or b"") > _MAX_COPIED_BYTES:
            flush()
            chunks.append(Result(Status.OK, parts=(part,)))
        else:
            run.append(part)
            if len(run) >= CHUNK_ITEMS:
                flush()
    flush()
    return replace(result, parts=tuple(chunks))


def encode_results(results: Sequence[Result], size: int) -> Iterator[bytes]:
    """Yield the output of ``Results.encode`` in fragments, without copying a whole value."""
    buffer = bytearray()
    for data in _encoded_fields(results, size):
        for start in range(0, len(data), size):
            buffer += data[start : start + size]
            if len(buffer) >= size:
                yield bytes(buffer[:size])
                del buffer[:size]
    if buffer:
        yield bytes(buffer)


def _encoded_fields(results: Sequence[Result], max_copied_bytes: int) -> Iterator[bytes]:
    """Yield consecutive parts of the MessagePack encoding of ``results``."""
    yield array_header(len(results))
    for result in results:
        if total_value_bytes((result,)) <= max_copied_bytes:
            yield _encode(result)
            continue
        fields = astuple(result)
        yield array_header(len(fields))
        for field in fields:
            if type(field) is tuple:
                yield from _encoded_fields(field, max_copied_bytes)
            elif type(field) is bytes and len(field) >= 2**16:
                yield from (_BIN_32 + len(field).to_bytes(4), field)
            else:
                yield _encode(field)


def read_results(result: Result, parts: list[Result]) -> Iterator[None]:
    """Append the results from ``pack_result`` to ``parts``, and yield after each chunk."""
    for chunk in result.parts:
        parts += chunk.parts or _decode_results(chunk.value or b"")
        yield


# -- forwarding


def has_chunks(op: Any) -> bool:
    """Return whether ``op`` is a ``Packed``, or a ``Prepare`` with large effects."""
    return type(op) is Packed or staging.has_large_part(op)


def detach(op: Any) -> tuple[Any, Iterator[bytes]]:
    """Split a large operation (see ``has_chunks``) into a small operation and its chunks."""
    if type(op) is Packed:
        return replace(op, chunks=()), iter(op.chunks)
    rest = staging.remainder(op.part, Stage(0, 0))
    return replace(op, part=rest), map(_encode, staging.split(op.part, 0))


def attach(op: Any, chunks: Sequence[bytes]) -> Any:
    """Reverse ``detach``. Raises ``ValueError`` if the arguments are not its output."""
    if type(op) is Packed:
        return replace(op, chunks=tuple(chunks))
    if type(op) is not Prepare or type(op.part) is not Effects:
        raise ValueError("the operation has no chunks")
    stages = []
    for chunk in chunks:
        stages.append(_decode_stage(chunk))
        checkpoint()
    return replace(op, part=Meter(checkpoint).run(staging.combine, op.part, stages))
