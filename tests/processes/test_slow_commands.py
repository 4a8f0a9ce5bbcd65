"""Writes on every protocol outlast a script that blocks their group, with default timeouts."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest
import redis
from pymemcache.client.base import Client as Memcached

from raftcache.client import Client
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.resp.wire import command

pytestmark = pytest.mark.integration

ENDLESS = "local s = string.rep('a', 300) for i = 1, 1e9 do redis.call('GET', i) s:find('.-b') end"


def test_writes_of_all_clients_outlast_a_series_of_endless_scripts() -> None:
    settings = {"max_command_time": 6, "default_timeout": 5, "election_timeout": 2}
    with LocalCluster(ClusterSpec(2, 1, port=0, memory=True, settings=settings)) as cluster:
        cluster.wait_until_ready()

        def write(protocol: str, node: int) -> bool:
            if protocol == "http":
                url = f"{cluster.urls[node]}/v1/keys?prefix=old"
                return httpx.delete(url, timeout=30).is_success
            if protocol == "python":
                with Client(cluster.urls[node]) as client:
                    return bool(client.incr("counter"))
            if protocol == "memcached":
                with closing(Memcached(cluster.memcached[node], timeout=30)) as memcached:
                    return bool(memcached.decr("number", 1))
            with redis.Redis.from_url(f"redis://{cluster.resp[node]}", socket_timeout=30) as resp:
                return bool(resp.rpush("list", 1))

        host, port = cluster.resp[0].split(":")
        with socket.create_connection((host, int(port)), 30) as slow, ThreadPoolExecutor(8) as pool:
            slow.sendall(command("MSET", "old", 1, "number", 9))
            assert slow.recv(100) == b"+OK\r\n"
            slow.sendall(command("EVAL_RO", ENDLESS, 0) * 3)
            protocols = ("http", "python", "memcached", "redis")
            writes = {(x, n): pool.submit(write, x, n) for x in protocols for n in range(2)}
            assert [name for name, each in writes.items() if not each.result()] == []
