"""An application for an environment with only the client. Its argument is the URL of a node."""

import asyncio
import os
import sys
import unittest

from cachetools import LRUCache
from django.conf import settings
from django.core.cache import cache

import raftcache

url = sys.argv[1]
raises = unittest.TestCase().assertRaisesRegex


async def read_in_task() -> bytes | None:
    async with raftcache.AsyncClient(url) as client:
        return await client.get("near:key")


near = LRUCache(10)
with raftcache.Client(url, near=near, timeout=30) as client:
    client.set("near:key", "old")
    while not near:
        assert client.get("near:key") == b"old"
    with client.watch(prefix="near:") as watch, client.lock("name"):
        assert isinstance(next(watch), raftcache.Resync)
        client.set("near:key", "new")
        assert isinstance(next(watch), raftcache.Changed)
    assert client.get("near:key") == asyncio.run(read_in_task()) == b"new"
    assert client.get_or_compute("computed", lambda: b"value", ttl=60) == b"value"

settings.configure(CACHES={"default": {"BACKEND": "raftcache.django.Cache", "LOCATION": url}})
cache.set("list", [1, 2])
assert cache.get("list") == [1, 2]

with raises(raftcache.Unreachable, "refused"):
    raftcache.Client("https://127.0.0.1:1").get("key")
with raises(raftcache.Forbidden, "password"):
    raftcache.Client(url, password="wrong").get("key")
del os.environ["RAFTCACHE_TLS_CA_FILE"]
with raises(raftcache.Error, "not signed by a trusted CA"):
    raftcache.Client(url).get("key")
