"""Smoke test of the installed package, for ``make dist`` and cibuildwheel.

Checks that the C extension and the data files are present and that a three-node cluster serves
requests. Depends only on raftcache.
"""

import json
import urllib.request
from importlib import resources

from cachetools import LRUCache

from raftcache import Client
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster

assert resources.files("raftcache.native").joinpath("_core.pyi").is_file()
assert resources.files("raftcache").joinpath("py.typed").is_file()
assert resources.files("raftcache.cli").joinpath("raftcache@.service").is_file()
with LocalCluster(
    ClusterSpec(port=0, memory=True, settings={"near_cache_prefixes": "g"})
) as cluster:
    cluster.wait_until_ready()
    script = json.dumps(["EVAL", "return redis.call('SET', KEYS[1], 'hello')", "1", "greeting"])
    headers = {"Content-Type": "application/json"}
    first, second, third = cluster.urls
    urllib.request.urlopen(urllib.request.Request(f"{first}/v1/commands", script.encode(), headers))
    assert urllib.request.urlopen(f"{second}/v1/keys/greeting").read() == b"hello"
    with Client(cluster.urls, near=LRUCache(1)) as client:
        assert client.get("greeting") == b"hello"
    assert b"<html" in urllib.request.urlopen(f"{third}/ui").read()
    assert b"swagger-ui-bundle.js" in urllib.request.urlopen(f"{third}/docs").read()
