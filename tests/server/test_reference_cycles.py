"""Requests and closed connections are freed by reference counting.

A node runs the garbage collector rarely, and almost never on old objects (see ``GC_THRESHOLDS``).
"""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from tests.support.raft.harness import RaftCluster


@pytest.fixture(autouse=True)
def no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_follower_read_leaves_no_garbage() -> None:
    c = RaftCluster()
    c.elect("a")
    c.write("a", b"x")
    gc.collect(0)
    read = c["b"].read_local()
    c.until(lambda: read.confirmed is True)
    assert gc.collect(0) == 0
