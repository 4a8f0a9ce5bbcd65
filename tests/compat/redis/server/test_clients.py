"""Unmodified Redis clients against a real three-node cluster."""

import subprocess
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio
from redis.cluster import RedisCluster

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from tests.support.programs import program

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(ClusterSpec(nodes=3, groups=4, port=0, memory=True)) as running:
        running.wait_until_ready()
        yield running


@pytest.fixture(params=[0, 1, 2], ids=["n1", "n2", "n3"])
def client(request: pytest.FixtureRequest, cluster: LocalCluster) -> Iterator[redis.Redis]:
    host, port = cluster.resp[request.param].split(":")
    with redis.StrictRedis(host=host, port=int(port), db=0) as connected:
        connected.flushall()
        yield connected


def test_redis_py_set_and_get(client: redis.Redis) -> None:
    assert client.set("key", "value") is True
    assert client.get("key") == b"value"


def test_redis_py_works_through_any_node(client: redis.Redis) -> None:
    assert client.ping()
    assert client.set("lock", "me", nx=True, ex=30) is True
    assert client.set("lock", "you", nx=True, ex=30) is None
    assert 0 < client.ttl("lock") <= 30
    assert [client.incr("n"), client.incrby("n", 4), client.decr("n")] == [1, 5, 4]
    assert client.incrbyfloat("f", 0.1) == 0.1
    client.mset({"{m}a": 1, "{m}b": 2})
    assert client.mget("{m}a", "{m}b", "none") == [b"1", b"2", None]
    assert client.delete("{m}a", "lock", "none") == 2
    assert client.getex("n", ex=100) == b"4"
    assert client.dbsize() == 3
    assert sorted(client.scan_iter()) == sorted(client.keys()) == [b"f", b"n", b"{m}b"]
    with pytest.raises(redis.ResponseError, match="not an integer"):
        client.set("text", "x") and client.incr("text")


def test_lock_can_be_extended_and_released_only_by_owner(client: redis.Redis) -> None:
    """This is the lock recipe from the documentation."""

    def extend(token: str) -> bool:
        return bool(client.execute_command("SET", "lock", token, "IFEQ", token, "PX", 30_000))

    assert not extend("me") and client.execute_command("DELIFEQ", "lock", "me") == 0
    assert client.set("lock", "me", nx=True, px=5_000)
    assert not extend("you") and client.execute_command("DELIFEQ", "lock", "you") == 0
    assert client.pttl("lock") <= 5_000
    assert extend("me") and client.pttl("lock") > 5_000
    assert client.execute_command("DELIFEQ", "lock", "me") == 1
    assert not client.exists("lock")


def test_pipelines_and_transactions(client: redis.Redis) -> None:
    with client.pipeline(transaction=False) as pipe:
        for i in range(1000):
            pipe.set(f"k{i}", i)
        assert pipe.execute() == [True] * 1000
        for i in range(1000):
            pipe.get(f"k{i}")
        assert pipe.execute() == [b"%d" % i for i in range(1000)]

    def add_one(pipe: redis.client.Pipeline) -> None:
        value = int(pipe.get("counter") or 0)
        pipe.multi()
        pipe.set("counter", value + 1)

    for _ in range(5):
        client.transaction(add_one, "counter")
    assert client.get("counter") == b"5"


def test_redis_py_lock_works_across_nodes(client: redis.Redis, cluster: LocalCluster) -> None:
    """The lock is released and extended by scripts, whose effects another node must see."""
    host, port = cluster.resp[0].split(":")
    lock = client.lock("job", timeout=20)
    with redis.Redis(host=host, port=int(port)) as other:
        other_lock = other.lock("job", timeout=20)
        assert lock.acquire(blocking=False) and not other_lock.acquire(blocking=False)
        assert lock.extend(20) and lock.reacquire()
        lock.release()
        with pytest.raises(redis.exceptions.LockError):
            lock.release()
        assert other_lock.acquire(blocking=False) and not lock.acquire(blocking=False)


def test_script_cache_is_shared_by_all_nodes(cluster: LocalCluster) -> None:
    """Many applications load their scripts once at startup and then call them only by SHA-1."""
    clients = [
        redis.Redis(host=host, port=int(port))
        for host, port in (address.split(":") for address in cluster.resp)
    ]
    source = f"return '{uuid.uuid4()}'"
    sha = clients[1].script_load(source)
    deadline = time.monotonic() + 10
    while not all(client.script_exists(sha)[0] for client in clients):
        assert time.monotonic() < deadline
    for client in clients:
        assert client.evalsha(sha, 0).decode() == source.split("'")[1]
    assert clients[0].script_flush()
    while any(client.script_exists(sha)[0] for client in clients):
        assert time.monotonic() < deadline
    for client in clients:
        client.close()


def test_rate_limit_script_counts_hits_from_all_nodes(cluster: LocalCluster) -> None:
    clients = [
        redis.Redis(host=host, port=int(port))
        for host, port in (address.split(":") for address in cluster.resp)
    ]
    hit = clients[0].register_script(
        "local n = redis.call('INCR', KEYS[1])"
        " if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end"
        " return {n, redis.call('PTTL', KEYS[1])}"
    )
    name = uuid.uuid4().hex

    def send_hits(client: redis.Redis) -> list[list[int]]:
        return [hit(keys=[name], args=[60_000], client=client) for _ in range(40)]

    with ThreadPoolExecutor(6) as threads:
        found = [each for hits in threads.map(send_hits, clients * 2) for each in hits]
    assert sorted(count for count, _ in found) == list(range(1, 241))
    assert all(0 < ttl_ms <= 60_000 for _, ttl_ms in found)
    for client in clients:
        client.close()


def test_resp3(cluster: LocalCluster) -> None:
    host, port = cluster.resp[0].split(":")
    with redis.Redis(host=host, port=int(port), protocol=3) as client:
        assert client.get("none") is None
        assert client.config_get("maxclients") == {"maxclients": "6800"}
        assert client.set("k", b"\x00\xff")
        assert client.get("k") == b"\x00\xff"


async def test_redis_py_asyncio(cluster: LocalCluster) -> None:
    host, port = cluster.resp[1].split(":")
    client = redis.asyncio.Redis(host=host, port=int(port))
    try:
        name = uuid.uuid4().hex
        assert await client.set(name, "v")
        assert await client.get(name) == b"v"
        async with client.pipeline(transaction=True) as pipe:
            assert await pipe.incr(f"{{{name}}}a").incr(f"{{{name}}}a").execute() == [1, 2]
    finally:
        await client.aclose()


def test_cluster_client_discovers_leaders(cluster: LocalCluster) -> None:
    host, port = cluster.resp[2].split(":")
    with RedisCluster(host=host, port=int(port)) as client:
        for i in range(300):
            assert client.set(f"key:{i}", i)
        assert [client.get(f"key:{i}") for i in range(300)] == [b"%d" % i for i in range(300)]
        assert client.mget_nonatomic([f"key:{i}" for i in range(20)]) == [
            b"%d" % i for i in range(20)
        ]
        primaries = {node.port for node in client.get_primaries()}
        assert primaries <= {int(address.split(":")[1]) for address in cluster.resp}
        with redis.Redis(host=host, port=int(port)) as plain:
            assert client.dbsize() == plain.dbsize() >= 300
            assert len(list(client.scan_iter(match="key:*"))) == 300
            assert len(client.keys("key:*")) == 300
        with client.pipeline() as pipe:
            pipe.set("{t}a", 1).incr("{t}a")
            assert pipe.execute() == [True, 2]


def count_redirects(cluster: LocalCluster) -> int:
    """Return the number of nodes that redirect a cluster-aware client for one key.

    Also check that every redirect points to a member, and that a plain client is never redirected.
    """
    moved = 0
    for address in cluster.resp:
        host, port = address.split(":")
        with redis.Redis(host=host, port=int(port), single_connection_client=True) as client:
            assert client.set("some key", 1)
            client.execute_command("CLUSTER SLOTS")
            try:
                client.get("some key")
            except redis.exceptions.MovedError as error:
                assert error.slot_id == client.execute_command("CLUSTER KEYSLOT", "some key")
                assert f"{error.host}:{error.port}" in cluster.resp
                moved += 1
    return moved


def test_only_cluster_aware_clients_are_redirected(cluster: LocalCluster) -> None:
    """Only the actual and the advertised leader serve a key. Retry, because leaders may move."""
    assert any(count_redirects(cluster) in (1, 2) for _ in range(20))


def test_slots_stay_spread_when_leaders_follow_traffic(cluster: LocalCluster) -> None:
    """Plain clients use one node, so all leaders move there.

    redis-benchmark fails if only one node has slots, or if a node gains its first slot during a
    run.
    """
    host, port = cluster.resp[0].split(":")
    with redis.Redis(host=host, port=int(port)) as client:

        def slots_by_node() -> list[list[list[str]]]:
            return [node["slots"] for node in client.cluster("nodes").values()]

        def leaders() -> set[str]:
            status = cluster_status(cluster.urls[0])
            return set() if status is None else {group["leader"] for group in status["groups"]}

        deadline = time.monotonic() + 60
        while leaders() != {"n1"}:
            assert time.monotonic() < deadline
            with client.pipeline(transaction=False) as pipe:
                for i in range(100):
                    pipe.get(f"k{i}")
                pipe.execute()
        assert all(slots_by_node())


def run(*command: str, stdin: str = "") -> str:
    completed = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=60, check=False
    )
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


def test_redis_cli(cluster: LocalCluster) -> None:
    cli = program("redis-cli", "redis-tools")
    host, port = cluster.resp[0].split(":")
    stdin = "SET greeting hello\nGET greeting\nINCRBY {c}n 5\nMULTI\nINCR {c}n\nEXEC\n"
    lines = run(cli, "-h", host, "-p", port, stdin=stdin).splitlines()
    assert lines == ["OK", "hello", "5", "OK", "QUEUED", "6"]
    assert run(cli, "-c", "-h", host, "-p", port, "GET", "greeting") == "hello\n"
    assert "redis_version:7" in run(cli, "-h", host, "-p", port, "INFO", "server")
    assert "cluster_state:ok" in run(cli, "-h", host, "-p", port, "CLUSTER", "INFO")
    assert "greeting" in run(cli, "-h", host, "-p", port, "--scan")
    requests = "".join(f"*3\r\n$3\r\nSET\r\n$4\r\n{i:04}\r\n$1\r\n1\r\n" for i in range(5000))
    assert "errors: 0, replies: 5000" in run(cli, "-h", host, "-p", port, "--pipe", stdin=requests)


@pytest.mark.parametrize("extra_args", [[], ["-P", "16"], ["--cluster"]])
def test_redis_benchmark(cluster: LocalCluster, extra_args: list[str]) -> None:
    tool = program("redis-benchmark", "redis-tools")
    host, port = cluster.resp[0].split(":")
    output = run(
        tool,
        "-h",
        host,
        "-p",
        port,
        "-t",
        "set,get,incr",
        "-n",
        "1000",
        "-r",
        "100",
        "-q",
        *extra_args,
    )
    assert "SET: " in output and "GET: " in output
