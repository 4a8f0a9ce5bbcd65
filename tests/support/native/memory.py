"""Memory accounting of the C extension."""

import gc

from raftcache.native import core


def live_blocks() -> int:
    """Return the number of allocated blocks, excluding garbage that earlier tests left behind."""
    gc.collect()
    while core.free_dropped(1000):
        pass
    return int(core.count_blocks())
