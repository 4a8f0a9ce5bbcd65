"""Tests for the client's side of the lease protocol, without I/O."""

import json
import os
from base64 import b64encode
from typing import Any

import cachetools
import pytest

from raftcache.client.near.cache import NearCache
from tests.support.clients.interruptions import Interruptions, time_limit


class Holder:
    """A near cache with a clock that the test sets."""

    def __init__(self, copies: Any = None) -> None:
        self.now = 100.0
        copies = cachetools.LRUCache(10) if copies is None else copies
        self.cache = NearCache(copies, lambda _: self.now)

    def fill(self, key: bytes, grant: bytes = b"1 500 -1", value: bytes = b"v") -> None:
        read = self.cache.begin_read(key)
        read.value = value
        self.cache.end_read(read, grant)

    def revoke(self, *keys: bytes) -> Any:
        listed = [b64encode(key).decode() for key in keys] or None
        return json.loads(self.cache.receive(json.dumps({"revoke": 7, "keys": listed})) or "")

    def valid(self) -> bytes:
        """Return the names of the single-letter keys that have a valid copy."""
        return b"".join(key for key in (b"a", b"b", b"c") if self.cache.get(key) is not None)


def test_renewal_covers_only_unexpired_copies_of_its_session() -> None:
    holder = Holder()
    holder.fill(b"a")
    holder.fill(b"b", b"2 500 -1")
    holder.fill(b"c", b"1 500 900")
    holder.now += 1
    holder.fill(b"x", b"1 0 -1")
    assert holder.valid() == b""
    holder.fill(b"x")
    assert holder.valid() == b"a"


@pytest.mark.parametrize(("keys", "remaining"), [((b"a", b"b"), b"c"), ((), b"")])
def test_revocation_drops_copies_and_reads_in_flight(
    keys: tuple[bytes, ...], remaining: bytes
) -> None:
    holder = Holder()
    holder.fill(b"a")
    reads = [holder.cache.begin_read(key) for key in (b"b", b"b", b"c")]
    assert holder.revoke(*keys) == {"ack": 7}
    for read in reads:
        holder.cache.end_read(read, b"1 500 -1")
    assert holder.valid() == remaining


def test_revocation_reaches_copy_that_a_ttl_cache_hides() -> None:
    timer = [0.0]
    holder = Holder(cachetools.TTLCache(10, ttl=1, timer=lambda: timer[0]))
    holder.fill(b"a")
    timer[0] = 2.0
    holder.revoke(b"a")
    assert holder.valid() == b""


def test_cache_can_be_limited_in_bytes() -> None:
    holder = Holder(cachetools.LRUCache(100, getsizeof=len))
    for key, size in ((b"a", 60), (b"b", 60), (b"c", 200)):
        holder.fill(key, value=bytes(size))
    assert holder.valid() == b"b"


def test_released_cache_stores_nothing() -> None:
    holder = Holder()
    holder.fill(b"a")
    assert json.loads(holder.cache.release()) == {"release": True}
    holder.fill(b"b")
    assert holder.valid() == b""


@pytest.mark.parametrize("text", ["", "1", '{"revoke": 1}', '{"revoke": 1, "keys": [1]}'])
def test_malformed_message_is_not_acknowledged(text: str) -> None:
    with pytest.raises(ValueError):
        Holder().cache.receive(text)


@pytest.mark.parametrize("kind", [cachetools.LRUCache, cachetools.LFUCache])
@pytest.mark.parametrize("action", ["raise", "revoke", "revoke all", "release"])
def test_cache_survives_interruption_at_any_line(kind: Any, action: str) -> None:
    def handler() -> None:
        if action == "raise":
            time_limit()
        elif action == "release":
            holder.cache.release()
        else:
            holder.revoke(*((b"a", b"b") if action == "revoke" else ()))
        holder.fill(b"y")
        revoked.append(holder)

    revoked: list[Holder] = []
    for _ in (interruptions := Interruptions("client/near/cache.py", "cachetools")):
        holder = Holder(kind(2))
        holder.fill(b"x")
        holder.fill(b"a")
        holder.cache.copies.get(b"a")
        holder.now += 1
        read = holder.cache.begin_read(b"b")
        with interruptions.calling(handler):
            holder.cache.end_read(read, b"1 500 -1")  # evicts x and renews a
            holder.valid()
        if holder not in revoked:
            holder.revoke(b"a", b"b")
        assert holder.valid() == b""
        if action != "release":
            for key in (b"d", b"e", b"c"):
                holder.fill(key)
            assert holder.valid() == b"c"
            assert len(holder.cache.copies) == holder.cache.copies.currsize == 2


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_copies_are_invalid_after_fork_without_hooks() -> None:
    holder = Holder()
    holder.fill(b"a")
    if not (pid := os.fork()):
        os._exit(len(holder.valid()))
    assert os.waitpid(pid, 0)[1] == 0
    assert holder.valid() == b"a"
