"""Deterministic key hashing."""

from __future__ import annotations

import mmh3


def hash_of(key: bytes) -> int:
    """Return the unsigned 64-bit MurmurHash3 of ``key``, which is the same on every replica."""
    hashed: int = mmh3.hash64(key, signed=False)[0]
    return hashed
