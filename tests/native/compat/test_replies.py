"""Tests of the reply encoder against a recursive one."""

from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.compat.redis.commands import replies
from raftcache.compat.redis.commands.replies import NULL_ARRAY, Array, Double, Map, Members, Pairs
from tests.support.repetitions import EXAMPLES

scalars = st.one_of(
    st.binary(max_size=20),
    st.integers(),
    st.sampled_from([None, NULL_ARRAY, True, "OK", Double(b"1.50"), -(2**63), 2**63]),
    st.floats(allow_nan=False),
    st.sampled_from([0.0, -0.0, -7.0, 2.0**62, -(2.0**62), 2.0**63]),
)


def aggregates(items: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(items, max_size=5)
    pairs = st.lists(st.tuples(items, items), max_size=3)
    return st.one_of(
        lists,
        lists.map(tuple),
        st.dictionaries(st.binary(max_size=3), items, max_size=3),
        st.builds(lambda kind, x: kind(len(x), x), st.sampled_from([Array, Members]), lists),
        st.builds(lambda kind, x: kind(len(x), x), st.sampled_from([Map, Pairs]), pairs),
    )


def parts_of(reply: Any, resp3: bool) -> Iterator[tuple[bytes, int]]:
    """Yield each scalar and header, with the bytes that it counts toward the size of a chunk."""
    text, items = replies._open(reply, resp3)
    yield text, len(reply) if type(reply) is bytes else 0
    for item in items or ():
        yield from parts_of(item, resp3)


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.recursive(scalars, aggregates), st.booleans(), st.integers(1, 9), st.integers(1, 40))
def test_reply_chunks_end_at_either_limit(
    reply: Any, resp3: bool, elements: int, size: int
) -> None:
    chunks: list[list[tuple[bytes, int]]] = [[]]
    for part in parts_of(reply, resp3):
        if len(chunks[-1]) >= elements or sum(counted for _, counted in chunks[-1]) >= size:
            chunks.append([])
        chunks[-1].append(part)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replies, "CHUNK_ELEMENTS", elements)
        patch.setattr(replies, "CHUNK_BYTES", size)
        expected = [b"".join(text for text, _ in chunk) for chunk in chunks]
        assert [*replies.encode_chunks(reply, resp3)] == expected


def test_reply_encoder_ends_after_an_error_in_a_lazy_reply() -> None:
    def items() -> Iterator[bytes]:
        yield b"first"
        raise LookupError

    chunks = replies.encode_chunks(Array(2, items()), True)
    with pytest.raises(LookupError):
        next(chunks)
    assert next(chunks, None) is None
