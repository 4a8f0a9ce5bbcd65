"""Requests and closed connections are freed by reference counting.

A node runs the garbage collector rarely, and almost never on old objects (see ``GC_THRESHOLDS``).
"""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

from tests.support.raft.harness import RaftCluster
from tests.support.raft.peers import Net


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


def test_closed_peer_connection_is_freed() -> None:
    net = Net("ab").start_all()
    (link,) = net.peers["a"]._open_links
    stream, transport = weakref.ref(link.stream), link._transport
    link.abort()
    net.run(2.0)
    assert transport is not None
    transport.set_protocol(asyncio.Protocol())  # a real transport drops its protocol
    del link
    assert stream() is None
