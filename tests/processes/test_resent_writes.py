"""A slow write is applied once, although redis-py times out after 5 s and then resends it."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.resp.wire import command

pytestmark = pytest.mark.integration

BLOCKED_S = 8
ENDLESS = "local s = string.rep('a', 300) for i = 1, 1e9 do redis.call('GET', i) s:find('.-b') end"
INCREMENT = "return redis.call('INCR', KEYS[1])"


def script(client, key):
    return client.eval(INCREMENT, 1, key)


def increment(client, key):
    return client.incr(key)


def transaction(client, key):
    return client.pipeline().incr(key).hset(f"{key}:hash", "field", 1).execute()


def long_transaction(client, key):
    pipeline = client.pipeline().incr(key)
    for number in range(4200):
        pipeline.hset(f"{key}:hash", number, 1)
    return pipeline.execute()


def blocking(address, write, key, **options):
    with redis.Redis(host=address[0], port=address[1], **options) as client:
        write(client, key)


def asynchronous(address, write, key):
    async def run():
        async with redis.asyncio.Redis(host=address[0], port=address[1]) as client:
            await write(client, key)

    asyncio.run(run())


def over_resp2(address, write, key):
    blocking(address, write, key, protocol=2)


def without_retries(address, write, key, **options):
    blocking(address, write, key, retry=Retry(NoBackoff(), 0), **options)


def impatient(address, key):
    with pytest.raises(redis.TimeoutError):
        without_retries(address, script, key, protocol=2, socket_timeout=4)


def closing(address, key):
    with socket.create_connection(address) as client:
        client.sendall(command("EVAL", INCREMENT, 1, key))


def half_closing(address, key):
    with socket.create_connection(address, 60) as client:
        client.sendall(command("EVAL", INCREMENT, 1, key))
        client.shutdown(socket.SHUT_WR)
        assert client.recv(100) == b":1\r\n"


def test_slow_writes_are_applied_once():
    settings = {"max_command_time": BLOCKED_S, "election_timeout": 3}
    with LocalCluster(ClusterSpec(2, 1, port=0, memory=True, settings=settings)) as cluster:
        cluster.wait_until_ready()
        addresses = [(host, int(port)) for host, port in (x.split(":") for x in cluster.resp)]
        expected = {}
        with socket.create_connection(addresses[0], 60) as slow, ThreadPoolExecutor(64) as pool:
            slow.sendall(command("EVAL_RO", ENDLESS, 0))
            time.sleep(0.5)
            calls = []

            def start(name, count, run, *args, **options):
                for node, address in enumerate(addresses):
                    key = f"{name}:{node}"
                    expected[key] = count
                    calls.append(pool.submit(run, address, *args, key, **options))

            for run in blocking, asynchronous, over_resp2, without_retries:
                for write in script, increment, transaction:
                    start(f"{run.__name__}:{write.__name__}", b"1", run, write)
            start("long", b"1", without_retries, long_transaction, protocol=2)
            start("closing", b"1", closing)
            start("half-closing", b"1", half_closing)
            start("impatient", None, impatient)
            for call in calls:
                call.result()
            assert b"max_command_time" in slow.recv(1000)
        with redis.Redis.from_url(f"redis://{cluster.resp[0]}") as client:
            assert {key: client.get(key) for key in expected} == expected
