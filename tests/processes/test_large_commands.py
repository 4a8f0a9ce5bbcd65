"""Commands on very many elements, on real processes with the default election timeout.

A collection is built and changed by commands with the most arguments allowed, and read as a whole.
"""

import re
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import chain, count, islice
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.commands.spec import (
    MAX_ATOMIC_KEYS,
    MAX_DECLARED_KEYS,
    MAX_ELEMENT_ARGS,
    MAX_KEYS,
)
from raftcache.config.limits import MAX_TRANSACTION_KEYS
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.processes.leaders import elections, wait_for_preferred_leaders
from tests.support.resp.wire import command

GROUPS: Final = 4
A, B, OTHER = (
    next(b"{%d}" % n for n in count() if SlotMap(GROUPS).group_of(b"%d" % n) == group)
    for group in (1, 2, 3)
)
"""Hash tags of three groups. No large command uses the group of ``OTHER``."""
MEMBER: Final = b"member:%029d"
"""The format of an element, which is as long as a UUID."""
MAX_ARGS: Final = MAX_ELEMENT_ARGS - 4
"""Leaves room for a key, or for a script and its key."""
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


def numbered(pattern: bytes, size: int) -> list[bytes]:
    return [pattern % n for n in range(size)]


def interleaved(first: Iterable[bytes], second: Iterable[bytes]) -> Iterable[bytes]:
    return chain.from_iterable(zip(first, second, strict=True))


def in_parts(text: str, args: Iterable[bytes]) -> bytes:
    """Encode as few commands as possible that start with ``text`` and together have ``args``."""
    rest = iter(args)
    parts = iter(lambda: [*islice(rest, MAX_ARGS)], [])
    return b"".join(line(text, *part) for part in parts)


def integer(value: int) -> bytes:
    """Return a pattern for replies that end with the integer ``value``."""
    return rb":%d\r\n\Z" % value


def array(length: int) -> bytes:
    """Return a pattern for an array header."""
    return rb"\*%d\r" % length


def hashes(size: int, client: Client) -> Iterator[Step]:
    fields = numbered(MEMBER, size)
    pairs = interleaved(fields, numbered(b"%d", size))
    yield "HSET", in_parts("HSET a:h", pairs) + line("HLEN a:h"), integer(size)
    yield "HGETALL", line("HGETALL a:h"), array(2 * size)
    yield "HMGET", line("HMGET a:h", *fields[:MAX_ARGS]), array(min(size, MAX_ARGS))
    yield "RENAME across groups", line("RENAME a:h b:h") + line("HLEN b:h"), integer(size)
    yield "DUMP", line("DUMP b:h"), rb"^\$\d{4}"
    payload = client.exchange(line("DUMP b:h")).split(b"\r\n", 1)[1][:-2]
    yield "RESTORE", line("RESTORE a:h 0", payload) + line("HLEN a:h"), integer(size)
    yield "HDEL", in_parts("HDEL a:h", fields[1:]) + line("HLEN a:h"), integer(1)
    yield "DEL", line("DEL a:h b:h"), integer(2)


def sets(size: int, client: Client) -> Iterator[Step]:
    members = numbered(MEMBER, size)
    yield "SADD", in_parts("SADD a:s", members) + line("SCARD a:s"), integer(size)
    yield "SUNIONSTORE across groups", line("SUNIONSTORE b:s a:s b:none"), integer(size)
    yield "SINTERCARD", line("SINTERCARD 2 a:s a:s"), integer(size)
    yield "SMISMEMBER", line("SMISMEMBER a:s", *members[:MAX_ARGS]), array(min(size, MAX_ARGS))
    yield "SRANDMEMBER", line("SRANDMEMBER a:s", -size), array(size)
    yield "SPOP", line("SPOP b:s", size // 2), array(size // 2)
    yield "SDIFF across groups", line("SDIFF a:s b:s"), array(size // 2)
    yield "SMEMBERS in MULTI", multi([line("SMEMBERS a:s"), line("DEL a:s")]), array(size)


def lists(size: int, client: Client) -> Iterator[Step]:
    # Lua 5.1 hashes only every second byte of these strings, so each digit occurs twice.
    numbers = [b"%019d%017d" % (n, n) for n in range(size)]
    yield "RPUSH", in_parts("RPUSH a:l", numbers), integer(size)
    yield "SORT", line("SORT a:l DESC STORE a:m"), integer(size)
    yield "SORT_RO", line("SORT_RO a:l ALPHA LIMIT 0 3"), array(3)
    yield "LREM", line("LREM a:l 0", numbers[-1]), integer(1)
    yield "COPY across groups", line("COPY a:m b:l"), integer(1)
    script = "return #redis.call('LRANGE', KEYS[1], 0, -1)"
    yield "LRANGE in a script", command("EVAL", script, 1, B + b"l"), integer(size)
    # The elements would exceed ``max_response_bytes``, so the script returns their lengths.
    script = "local t = redis.call('LRANGE', KEYS[1], 0, -1) for i = 1, #t do t[i] = #t[i] end"
    script += " return t"
    yield "reply of a script", command("EVAL", script, 1, B + b"l"), array(size)
    yield "LTRIM", line("LTRIM a:l 0 0"), rb"^\+OK"
    yield "LPOP", line("LPOP b:l", size), array(size)
    yield "BLMPOP", line("BLMPOP 0 1 a:m LEFT COUNT", size), array(size)


def sorted_sets(size: int, client: Client) -> Iterator[Step]:
    pairs = interleaved(numbered(b"%d", size), numbered(MEMBER, size))
    yield "ZADD", in_parts("ZADD a:z", pairs) + line("ZCARD a:z"), integer(size)
    yield "ZRANGE", line("ZRANGE a:z 0 -1 WITHSCORES"), array(2 * size)
    yield "ZUNIONSTORE", line("ZUNIONSTORE a:u 1 a:z WEIGHTS 2"), integer(size)
    yield "ZRANGESTORE across groups", line("ZRANGESTORE b:z a:z 0 9 REV"), integer(10)
    yield "ZREMRANGEBYSCORE", line("ZREMRANGEBYSCORE a:z 1", size // 2), integer(size // 2)
    yield "ZPOPMIN", line("ZPOPMIN a:u", size), array(2 * size)


def streams(size: int, client: Client) -> Iterator[Step]:
    entries = (line("XADD a:x * f", each) for each in numbered(b"%d", size))
    while part := [*islice(entries, MAX_TRANSACTION_KEYS)]:
        yield "XADD in MULTI", multi(part), array(len(part)) + rb"\n\$"
    yield "XRANGE", line("XRANGE a:x - +"), array(size)
    yield "XTRIM", line("XTRIM a:x MAXLEN 1"), integer(size - 1)


def keys(tag: bytes, size: int, client: Client) -> Iterator[Step]:
    names = numbered(tag + b"key:%d", size)
    yield "MSET", in_parts("MSET", interleaved(names, numbered(b"%d", size))), rb"^(\+OK\r\n)+\Z"
    yield "KEYS", command("KEYS", "*key:*"), array(size)
    del names[MAX_KEYS:]
    yield "MGET", command("MGET", *names), array(len(names))
    yield "DEL", command("DEL", *names), integer(len(names))


def transactions(size: int, client: Client) -> Iterator[Step]:
    jobs = size // 10
    size = min(size, MAX_TRANSACTION_KEYS // 10 * 10)
    numbers = numbered(b"%d", size)
    request = multi(line("HSET a:h", each, each) for each in numbers)
    yield "MULTI on one key", request, array(size) + rb"\n:1\r"
    request = multi(command("HSET", each, "f", 1) for each in numbers[:jobs])
    yield "MULTI across groups", request, array(jobs) + rb"\n:1\r"
    add = "return redis.call('HSET', KEYS[1], 'data', 1)"
    request = multi(command("EVAL", add, 1, b"%bjob%d" % (A, n + 1)) for n in range(jobs))
    yield "MULTI with scripts", request, array(jobs) + rb"\n:1\r"
    yield "script", command("EVAL", DELETE_JOBS, 1, A + b"job", jobs), integer(0)
    # This script runs in a worker. Whether a round trip per element fits into the time limits
    # depends on the machine, so each call pushes 10 elements.
    script = "for i = 1, #ARGV, 10 do redis.call('RPUSH', KEYS[1], unpack(ARGV, i, i + 9)) end"
    script += " return redis.call('LLEN', KEYS[1])"
    yield "script with many arguments", command("EVAL", script, 1, A, *numbers), integer(size)


def long_elements(size: int, client: Client) -> Iterator[Step]:
    """Use a list of 120 MB, which is close to the limit for one command."""
    elements = [bytes(size // 10)] * 1200
    yield "RPUSH", line("RPUSH a:l", *elements), integer(1200)
    for _ in range(4):  # through each node
        yield "LRANGE", line("LRANGE a:l 0 -1"), array(1200)
    yield "DUMP", line("DUMP a:l"), b"max_dump_bytes"
    yield "COPY across groups", line("COPY a:l b:l"), integer(1)
    yield "LPOP", line("LPOP b:l 1200"), array(1200)
    yield "DEL", line("DEL a:l"), integer(1)


FAMILIES: Final[dict[str, Callable[[int, Client], Iterator[Step]]]] = {
    "hashes": hashes,
    "sets": sets,
    "lists": lists,
    "sorted_sets": sorted_sets,
    "streams": streams,
    "keys_of_one_group": partial(keys, A),
    "keys_of_all_groups": partial(keys, b""),
    "transactions": transactions,
    "long_elements": long_elements,
}
"""Functions that yield the commands for collections with a given number of elements."""


def run(cluster: LocalCluster, family: str, size: int) -> None:
    """Run the commands of ``family`` through each node in turn, while another group is written."""
    wait_for_preferred_leaders(cluster)
    before = elections(cluster)
    clients = [Client(address) for address in cluster.resp]
    other = redis.Redis.from_url(f"redis://{cluster.resp[0]}", socket_timeout=60)
    with ThreadPoolExecutor(1) as pool, closing(other):
        for number, (name, request, expected) in enumerate(FAMILIES[family](size, clients[0])):
            started = time.monotonic()
            longest_s = 0.0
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
    settings |= {"max_command_time": 120, "max_work_bytes": "2gb"}
    spec = ClusterSpec(nodes, GROUPS, port=0, resp_port=0, directory=directory, settings=settings)
    return LocalCluster(spec)


@pytest.mark.integration
def test_large_commands_keep_leaders_and_other_groups_available(tmp_path: Path) -> None:
    with start(tmp_path, 3, election_timeout=1) as cluster:
        cluster.wait_until_ready()
        run(cluster, "hashes", 100_000)


@pytest.mark.nightly
@pytest.mark.exclusive
@pytest.mark.parametrize("family", FAMILIES)
def test_large_commands_succeed(tmp_path: Path, family: str) -> None:
    # The smaller size still exceeds ``MAX_ARGS``.
    size = 1_000_000 if family in ("lists", "long_elements") else 300_000
    with start(tmp_path, 4) as cluster:  # each node lacks a replica of one group
        cluster.wait_until_ready()
        run(cluster, family, size)


def key_requests(size: int, tag: bytes) -> Iterator[Step]:
    """Yield commands on ``size`` keys that start with ``tag``."""
    names = numbered(tag + b":%d", size)
    yield "MSET", command("MSET", *interleaved(names, names)), rb"^\+OK"
    yield "MGET", command("MGET", *names), array(size) + rb"\n[^-]+\Z"
    yield "DEL", command("DEL", *names), integer(size)


def requests_at_limits(tag: bytes) -> Iterator[Step]:
    names = numbered(tag + b":%d", MAX_KEYS)
    pairs = [*interleaved(numbered(b"%d", MAX_KEYS), names)][:MAX_ARGS]
    yield "ZADD", command("ZADD", tag, *pairs), integer(MAX_ARGS // 2) + b"|max_command_time"
    yield "ZMSCORE", command("ZMSCORE", tag, *pairs), array(MAX_ARGS)
    yield "SUNION", command("SUNION", *names[:MAX_ATOMIC_KEYS]), array(0)
    yield "WATCH", command("WATCH", *names[:MAX_ATOMIC_KEYS]) + command("UNWATCH"), rb"^\+OK"
    declared = names[:MAX_DECLARED_KEYS]
    yield "EVAL", command("EVAL", "return #KEYS", len(declared), *declared), integer(len(declared))
    yield "MGET", command("MGET", *names), array(MAX_KEYS)
    yield "DEL", command("DEL", *names), integer(0)


def run_concurrently(
    cluster: LocalCluster, clients: int, requests: Callable[[bytes], Iterator[Step]]
) -> None:
    """Send each request from all clients at once. Every second client has its keys in one group."""
    wait_for_preferred_leaders(cluster)
    before = elections(cluster)
    connections = [Client(cluster.resp[n % len(cluster.resp)]) for n in range(clients)]
    tags = [A * (n % 2) + b"c%d" % n for n in range(clients)]
    with ThreadPoolExecutor(clients) as pool:
        for steps in zip(*map(requests, tags), strict=True):
            replies = pool.map(Client.exchange, connections, [request for _, request, _ in steps])
            for (name, _, expected), reply in zip(steps, replies, strict=True):
                assert re.search(expected, reply), (name, reply[-300:])
    for connection in connections:
        connection.close()
    assert elections(cluster) == before


@pytest.mark.nightly
@pytest.mark.exclusive
@pytest.mark.parametrize(
    ("clients", "requests"),
    [(20, partial(key_requests, 10_000)), (12, requests_at_limits)],
    ids=["10000_keys", "at_limits"],
)
def test_concurrent_large_commands_cause_no_election(
    tmp_path: Path, clients: int, requests: Callable[[bytes], Iterator[Step]]
) -> None:
    settings = {"leader_placement": "spread"}
    spec = ClusterSpec(3, GROUPS, port=0, resp_port=0, directory=tmp_path, settings=settings)
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        run_concurrently(cluster, clients, requests)
