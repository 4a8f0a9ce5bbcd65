"""Tests that a command with an invalid key changes nothing."""

from unittest.mock import Mock

import pytest

from raftcache.compat.memcached import text
from raftcache.compat.memcached.operations import MAX_KEY_BYTES, MemcachedError


def test_gat_with_an_invalid_key_in_a_later_chunk_submits_no_operation() -> None:
    keys = [b"k"] * text.CHUNK_KEYS + [b"x" * (MAX_KEY_BYTES + 1)]
    steps = text._get(Mock(), Mock(args=[b"gat", b"0", *keys]))
    with pytest.raises(MemcachedError, match="bad command line"):
        next(steps)
