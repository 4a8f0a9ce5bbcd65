"""Keys of the default maximum length, in virtual time."""

from __future__ import annotations

from raftcache.cluster.replica.scans import MAX_BYTES
from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

LIMIT = Limits().max_key_bytes


def test_long_keys_are_stored_and_scanned_in_bounded_pages() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    client = Client(stage, "n1")
    keys = [(b"%d" % n).ljust(LIMIT, b"k") for n in range(MAX_BYTES // LIMIT + 10)]
    assert {*client.pipeline(*(("SET", key, "v") for key in keys))} == {b"+OK\r\n"}
    replies = client.pipeline(("SELECT", "3"), ("RPUSH", keys[0], "v"), ("GET", keys[0] + b"k"))
    assert replies[1] == b":1\r\n" and b"exceeds max_key_bytes" in replies[2]
    first, cursor = stage.page(0, count=10_000)
    assert cursor and sorted(first + stage.scan(0, cursor)) == sorted(keys)
