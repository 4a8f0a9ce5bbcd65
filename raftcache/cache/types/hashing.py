"""The hash of keys, which is the same on all replicas of a group but unknown to clients.

A group draws its *hash seed* when it starts empty, and its children inherit it. Clients therefore
cannot choose keys that collide with each other or with those of another user.
"""

from typing import Final

from raftcache.native import core

SEED_BITS: Final = 63


hash_of: Final = core.hash_of
