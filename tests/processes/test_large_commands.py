"""Commands on very many elements, on a cluster of real processes with default limits."""

from __future__ import annotations

import re
import socket
import time
import urllib.request
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import chain, count
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.cluster.slots import SlotMap
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.resp.wire import command
from tests.support.waiting import wait_until

GROUPS: Final = 4
A, B, OTHER = (
    next(b"{%d}" % n for n in count() if SlotMap(GROUPS).group_of(b"%d" % n) == group)
    for group in (1, 2, 3)
)
"""Hash tags of three groups. No large command uses the group of ``OTHER``."""
END: Final = b"end of the replies"
DELETE_JOBS: Final = """
for i = 1, ARGV[1] do
    local job = KEYS[1] .. i
    redis.call('DEL', job, job .. ':logs', job .. ':lock', job .. ':a', job .. ':b', job .. ':c')
end
return redis.call('EXISTS', KEYS[1] .. 1)
"""

Step = tuple[str, bytes, bytes]
"""A name, the encoded commands, and a regular expression that occurs in the replies."""


class Client:
    """A connection that returns raw replies, because parsing a million elements takes long."""

    def __init__(self, address: str) -> None:
        host, port = address.rsplit(":", 1)
        self._socket = socket.create_connection((host, int(port)), timeout=300)

    def exchange(self, request: bytes) -> bytes:
        """Send ``request`` and return all its replies."""
        replies = bytearray()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self._socket.sendall, request + command("ECHO", END))
            while not replies.endswith(END + b"\r\n") and (chunk := self._socket.recv(2**20)):
                replies += chunk
        return bytes(replies).rpartition(b"$%d\r\n%b" % (len(END), END))[0] or bytes(replies)

    def close(self) -> None:
        self._socket.close()


def line(text: str, *rest: bytes | str | int) -> bytes:
    """Encode a command. The prefixes ``a:`` and ``b:`` stand for the tags ``A`` and ``B``."""
    return command(*text.encode().replace(b"a:", A).replace(b"b:", B).split(), *rest)


def multi(commands: Iterable[bytes]) -> bytes:
    return b"".join((command("MULTI"), *commands, command("EXEC")))


def steps(family: str, size: int, client: Client) -> Iterator[Step]:
    """Yield the commands of ``family``, for collections of ``size`` elements."""
    numbers, half, all_ = [b"%d" % n for n in range(size)], size // 2, b"^:%d\r" % size
    pairs, array = [*chain.from_iterable(zip(numbers, numbers, strict=True))], rb"\*%d\r" % size
    if family == "hash":
        yield "HSET", line("HSET a:h", *pairs), all_
        yield "HGETALL", line("HGETALL a:h"), rb"^\*%d\r" % (2 * size)
        yield "RENAME across groups", line("RENAME a:h b:h") + line("HLEN b:h"), b":%d\r" % size
        yield "DUMP", line("DUMP b:h"), rb"^\$\d{4}"
        payload = client.exchange(line("DUMP b:h")).split(b"\r\n", 1)[1][:-2]
        yield "RESTORE", line("RESTORE a:h 0", payload) + line("HLEN a:h"), b":%d\r" % size
        yield "DEL", line("DEL a:h b:h"), b"^:2\r"
    elif family == "set":
        yield "SADD", line("SADD a:s", *numbers), all_
        yield "SUNIONSTORE across groups", line("SUNIONSTORE b:s a:s b:none"), all_
        yield "SINTERCARD", line("SINTERCARD 2 a:s a:s"), all_
        yield "SPOP", line("SPOP b:s", half), rb"^\*%d\r" % half
        yield "SMEMBERS in MULTI", multi([line("SMEMBERS a:s"), line("DEL a:s")]), array
    elif family == "list":
        yield "RPUSH", line("RPUSH a:l", *numbers), all_
        yield "SORT", line("SORT a:l DESC STORE a:m"), all_
        yield "SORT_RO", line("SORT_RO a:l ALPHA LIMIT 0 3"), rb"^\*3\r"
        yield "LREM", line("LREM a:l 0", size - 1), b"^:1\r"
        yield "COPY across groups", line("COPY a:m b:l"), b"^:1\r"
        script = "return #redis.call('LRANGE', KEYS[1], 0, -1)"
        yield "LRANGE in a script", command("EVAL", script, 1, B + b"l"), all_
        yield "LTRIM", line("LTRIM a:l 0 0"), rb"^\+OK"
        yield "LPOP", line("LPOP b:l", size), array
    elif family == "sorted set":
        yield "ZADD", line("ZADD a:z", *pairs), all_
        yield "ZUNIONSTORE", line("ZUNIONSTORE a:u 1 a:z WEIGHTS 2"), all_
        yield "ZRANGESTORE across groups", line("ZRANGESTORE b:z a:z 0 9 REV"), b"^:10\r"
        yield "ZREMRANGEBYRANK", line("ZREMRANGEBYRANK a:z 1", half), b"^:%d\r" % half
    elif family == "keys":
        jobs = numbers[: size // 10]
        request = multi(line("HSET a:h", each, each) for each in jobs)
        yield "MULTI on one key", request, rb"\*%d\r\n:1\r" % len(jobs)
        add = "return redis.call('HSET', KEYS[1], 'data', 1)"
        request = multi(command("EVAL", add, 1, b"%bjob%d" % (A, int(n) + 1)) for n in jobs)
        yield "MULTI with scripts", request, rb"\*%d\r\n:1\r" % len(jobs)
        yield "script", command("EVAL", DELETE_JOBS, 1, A + b"job", len(jobs)), b"^:0\r"
    else:
        request = multi(line("XADD a:x * f", each) for each in numbers[: size // 10])
        yield "XADD", request, rb"\*%d\r\n\$" % (size // 10)
        yield "XRANGE", line("XRANGE a:x - +"), rb"^\*%d\r" % (size // 10)
        yield "XTRIM", line("XTRIM a:x MAXLEN 1"), b"^:%d\r" % (size // 10 - 1)


def metric(url: str, name: bytes) -> float:
    """Return the sum of a node's metric over all groups."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=30) as response:
        found = re.findall(rb"^raftcache_\w*%b\S* (\S+)" % name, response.read(), re.M)
    assert found, name
    return sum(map(float, found))


def elections(cluster: LocalCluster) -> float:
    """Return the number of elections that all nodes have started."""
    return sum(metric(url, b"elections_total") for url in cluster.urls)


def leaders_are_spread(cluster: LocalCluster) -> bool:
    """Return whether the leaders are distributed evenly, so that none is about to be moved."""
    led = [metric(url, b"is_leader") for url in cluster.urls]
    return sum(led) == GROUPS and max(led) - min(led) <= 1


def run(cluster: LocalCluster, family: str, size: int) -> None:
    """Run the commands of ``family`` through each node in turn, while another group is written."""
    wait_until(lambda: leaders_are_spread(cluster), "every node leads a group")
    before = elections(cluster)
    clients = [Client(address) for address in cluster.resp]
    other = redis.Redis.from_url(f"redis://{cluster.resp[0]}", socket_timeout=60)
    with ThreadPoolExecutor(1) as pool, closing(other):
        for number, (name, request, expected) in enumerate(steps(family, size, clients[0])):
            started, longest_s = time.monotonic(), 0.0
            replies = pool.submit(clients[number % len(clients)].exchange, request)
            while not replies.done():
                sent = time.monotonic()
                other.incr(OTHER)
                longest_s = max(longest_s, time.monotonic() - sent)
                time.sleep(0.02)
            print(f"{name}: {time.monotonic() - started:.1f} s, other group {longest_s:.3f} s")
            assert re.search(expected, replies.result()), (name, replies.result()[-300:])
        other.flushall()
    for client in clients:
        client.close()
    assert elections(cluster) == before


def start(directory: Path, nodes: int, **settings: object) -> LocalCluster:
    settings = {"max_memory": "4gb", "leader_placement": "spread", **settings}
    spec = ClusterSpec(nodes, GROUPS, port=0, resp_port=0, directory=directory, settings=settings)
    return LocalCluster(spec)


@pytest.mark.integration
def test_large_commands_keep_leaders_and_other_groups_available(tmp_path: Path) -> None:
    with start(tmp_path, 3, election_timeout=1) as cluster:
        cluster.wait_until_ready()
        run(cluster, "hash", 100_000)


@pytest.mark.nightly
@pytest.mark.parametrize("family", ["hash", "set", "list", "sorted set", "keys", "stream"])
def test_million_element_commands_succeed(tmp_path: Path, family: str) -> None:
    with start(tmp_path, 4) as cluster:  # each node lacks a replica of one group
        cluster.wait_until_ready()
        run(cluster, family, 1_000_000)
