"""The hash of keys, which is the same on all replicas of a group but unknown to clients.

A group draws its *hash seed* when it starts empty, and its children inherit it. Clients therefore
cannot choose keys that collide with each other or with those of another user.
"""

from __future__ import annotations

import _imp
from typing import Final

from raftcache.native import ENABLED, core

SEED_BITS: Final = 63


def hash_in_python(key: bytes, seed: int) -> int:
    """Return the SipHash-1-3 of ``key``, which CPython provides for its bytecode files."""
    return int.from_bytes(_imp.source_hash(seed, key), "little")


hash_of: Final = core.hash_of if ENABLED else hash_in_python

if hash_of(b"raftcache", 1 << SEED_BITS - 1) != 0x6C2736F865E2AB99:  # replicas would diverge
    raise ImportError("this interpreter lacks SipHash-1-3; install raftcache with its C extension")
