"""Fuzz target: C and msgspec decode forwarded operations and results identically."""

from tests.support.native.codecs import assert_batches_decode_like_msgspec


def run(data: bytes) -> None:
    assert_batches_decode_like_msgspec(data)
