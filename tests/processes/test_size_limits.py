"""Requests and replies near the default size limits, on a cluster of real processes."""

import os
import signal
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

LARGE_SCRIPT: Final = """
local value = string.rep('x', 1000000)
for i = 1, 65 do
    redis.call('RPUSH', 'list', value)
end
return redis.call('LLEN', 'list')
"""
"""The script's changes exceed ``max_frame``, so they must span several log entries."""


def can_write(client: redis.Redis) -> bool:
    try:
        return bool(client.set("probe", 1))
    except redis.RedisError:
        return False


def test_size_limits_keep_a_cluster_with_one_node_down_available(tmp_path: Path) -> None:
    settings = {"max_memory": "1gb", "max_command_time": 30, "default_timeout": 30}
    plan = ClusterSpec(
        3, 1, port=0, resp_port=0, directory=tmp_path, memory=True, settings=settings
    )
    with LocalCluster(plan) as cluster:
        cluster.wait_until_ready()
        os.kill(cluster.pids[2], signal.SIGKILL)
        for address in cluster.resp[:2]:  # the leader and a follower
            with redis.Redis.from_url(f"redis://{address}", socket_timeout=60) as client:
                wait_until(lambda: can_write(client), "the group has a leader")
                assert client.eval(LARGE_SCRIPT, 0) == 65
                assert client.set("probe", 2) and client.delete("list")
                for _ in range(5):
                    client.rpush("queue", *[b"e" * 100] * 10_000)
                drain = client.pipeline().lrange("queue", 0, -1).delete("queue")
                elements, deleted = drain.execute()
                assert (len(elements), deleted) == (50_000, 1)
