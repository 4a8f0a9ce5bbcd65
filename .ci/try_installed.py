"""Tries the raftcache that is installed for this Python: it has its parts in C and its other files,
and three nodes serve. For ``make dist`` and cibuildwheel; it needs nothing but raftcache."""

import json
import os
import sys
import tempfile
import urllib.request
from importlib import resources

from raftcache.native import ENABLED
from raftcache.testing.local_cluster import Cluster, Plan

if not ENABLED:
    sys.exit("expected the C extension, but raftcache runs in pure Python")
assert resources.files("raftcache.native").joinpath("_core.pyi").is_file()
assert resources.files("raftcache.cli").joinpath("raftcache.service").is_file()
os.chdir(tempfile.gettempdir())  # or the nodes would be those of the checkout
with Cluster(Plan(port=0, memory=True)) as cluster:
    cluster.wait_until_ready()
    script = json.dumps(["EVAL", "return redis.call('SET', KEYS[1], 'hello')", "1", "greeting"])
    headers = {"Content-Type": "application/json"}
    first, second, third = cluster.urls
    urllib.request.urlopen(urllib.request.Request(f"{first}/v1/commands", script.encode(), headers))
    assert urllib.request.urlopen(f"{second}/v1/keys/greeting").read() == b"hello"
    assert b"<html" in urllib.request.urlopen(f"{third}/ui").read()
