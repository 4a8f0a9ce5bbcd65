"""Recovery from overload, with clients that time out, reconnect and retry.

Each node has a reserved share of a core, which is larger on a slow machine. The clients can then
overload the nodes, and other processes hardly disturb them.
"""

import itertools
import os
import signal
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import redis
import urllib3
from redis.backoff import NoBackoff
from redis.retry import Retry

from benchmarks.measuring.load import RETRIES, TIMEOUT_S, Pool
from benchmarks.measuring.machine import cpu_quota
from benchmarks.measuring.systems import DEFAULTS, System
from jepsen_like.live.large.probe import proc_bytes
from raftcache.testing.local_cluster import LocalCluster
from raftcache.tools import http_client
from raftcache.tools.loadgen.load import parse_address
from tests.support.processes.cluster import busiest_leader, kill
from tests.support.programs import require_openssl_headers
from tests.support.repetitions import nightly

pytestmark = [pytest.mark.integration, pytest.mark.exclusive]

PASSWORD = "correct horse battery staple"
TARGET_CAPACITY = 10_000
MIN_QUOTA = 0.25
"""Within ``RECOVERY_S``, a node must be able to set up its share of the pool's connections once."""
MAX_QUOTA = 0.4
POOL_SIZES = {"tcp": 3900, "tls": 600}
"""More TLS handshakes per second would saturate the load generator."""
CAPACITY_CLIENTS = 192
"""Capacity is the throughput of this many clients that send as soon as they have a reply."""
NORMAL_LOAD = 0.3
"""A share of the capacity."""
PAUSE_S = 2
RECOVERY_S = 3
MIN_SUCCESS_SHARE = 0.95
NOISE = 0.1
"""Tolerance when two throughputs are compared."""
MAX_GROWTH_MB = 32
PROBE_TIMEOUT_S, PROBE_FAILURE_THRESHOLD = 5, 6
"""As in the Helm chart's liveness probe. The tests probe every second instead of every 10."""


def cases(*regular: tuple[str, str]) -> Any:
    """Run a test for each protocol and transport, and once with lease reads.

    All cases but ``regular`` are in the nightly tier.
    """
    matrix = itertools.product(("http", "resp", "memcached"), ("tcp", "tls"), ["quorum"])
    values = [case if case[:2] in regular else nightly(*case) for case in matrix]
    values.append(nightly("http", "tcp", "lease"))
    return pytest.mark.parametrize(("protocol", "transport", "reads"), values)


def reserve(stack: ExitStack, pids: list[int], cores: float) -> None:
    try:
        stack.enter_context(cpu_quota(pids, cores, weight=100))
    except OSError as error:
        pytest.skip(f"CPU quotas require root and cgroups: {error}")


@pytest.fixture
def cluster(transport: str, reads: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Three nodes with their data on tmpfs, because a busy disk would move leaders."""
    monkeypatch.setenv("RAFTCACHE_PASSWORD", PASSWORD)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        spec = replace(DEFAULTS, directory=Path(directory), tls=transport == "tls")
        spec = replace(spec, settings={**spec.settings, "reads": reads})
        with LocalCluster(spec) as cluster:
            cluster.wait_until_ready()
            yield cluster
            cluster.kill()
            print(*(node.log.read_text() for node in cluster.nodes), sep="\n")


@pytest.fixture
def pool(cluster: LocalCluster, protocol: str, transport: str) -> Iterator[Pool]:
    require_openssl_headers()
    addresses = {"http": cluster.urls, "resp": cluster.resp, "memcached": cluster.memcached}
    ports = [parse_address(address)[1] for address in addresses[protocol]]
    with ExitStack() as stack:
        system = System(protocol, cluster.pids, lambda: ports)
        pool = Pool(stack, system, POOL_SIZES[transport], PASSWORD.encode(), transport == "tls")
        reserve(stack, [pool.process.pid], 1)
        yield pool


@pytest.fixture
def capacity(cluster: LocalCluster, pool: Pool) -> Iterator[float]:
    """Limit the nodes' CPU time, and return the requests per second that they then serve."""
    with ExitStack() as stack:
        reserve(stack, cluster.pids, 1)
        pool.saturate(CAPACITY_CLIENTS, 1.5)  # opens the connections
    with ExitStack() as stack:
        reserve(stack, cluster.pids, MIN_QUOTA)
        slowness = max(1, TARGET_CAPACITY / pool.saturate(CAPACITY_CLIENTS, 1))
        quota = min(MAX_QUOTA, MIN_QUOTA * slowness)
    with ExitStack() as stack:
        reserve(stack, cluster.pids, quota)
        capacity = pool.saturate(CAPACITY_CLIENTS, 2)
        print(f"capacity: {capacity:.0f}/s with {quota:.0%} of a core per node")
        yield capacity


@pytest.fixture
def rate(capacity: float) -> float:
    return NORMAL_LOAD * capacity


@contextmanager
def paused(cluster: LocalCluster) -> Iterator[None]:
    with ExitStack() as stack:
        for node in cluster.nodes:
            node.process.send_signal(signal.SIGSTOP)
            stack.callback(node.process.send_signal, signal.SIGCONT)
        yield


@contextmanager
def staying_alive(cluster: LocalCluster) -> Iterator[None]:
    """Check that no running node would be restarted for failed probes or for its memory use."""
    nodes = [node for node in cluster.nodes if node.exit_reason is None]
    probes: dict[str, list[Any]] = {node.url: [] for node in nodes}
    ended = threading.Event()

    def probe(url: str) -> bool:
        try:
            options = {"timeout_s": PROBE_TIMEOUT_S, "context": cluster.context}
            return http_client.request_node(url, "GET", "/healthz", **options).status == 200
        except http_client.UnavailableError, http_client.OutcomeUnknownError:
            return False

    def keep_probing() -> None:
        while not ended.wait(1):
            for url, results in probes.items():
                results.append(threads.submit(probe, url))

    def peaks_mb() -> list[int]:
        return [proc_bytes(f"{node.process.pid}/status", "VmHWM") >> 20 for node in nodes]

    for node in nodes:
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")  # resets VmHWM
    before_mb = peaks_mb()
    with ThreadPoolExecutor(64) as threads:
        threads.submit(keep_probing)
        try:
            yield
        finally:
            ended.set()
    outcomes = ["".join("." if x.result() else "F" for x in each) for each in probes.values()]
    growth_mb = [after - before for after, before in zip(peaks_mb(), before_mb, strict=True)]
    print(f"probes: {outcomes}, memory growth in MB: {growth_mb}")
    assert all(outcomes)
    assert "F" * PROBE_FAILURE_THRESHOLD not in " ".join(outcomes)
    assert max(growth_mb) <= MAX_GROWTH_MB


def share_after_recovery(pool: Pool, rate: float) -> float:
    goodput = [round(pool.offer(rate, 1)) for _ in range(RECOVERY_S)]
    share = pool.success_share(rate, 2)
    print(f"recovery at {rate:.0f}/s: {goodput}, then {share:.1%}")
    return share


@cases()
def test_surge_keeps_goodput_and_leaders(
    cluster: LocalCluster, pool: Pool, capacity: float, rate: float
) -> None:
    def elections() -> int:
        return sum(node.log.read_text().count("leader elected") for node in cluster.nodes)

    before = elections()
    with staying_alive(cluster):
        goodput = [round(pool.offer(4 * capacity, 1)) for _ in range(20)]
        print(f"goodput: {goodput}")
        assert elections() == before > 0  # later, leaders may follow the remaining clients
        share = share_after_recovery(pool, rate)
    assert share >= MIN_SUCCESS_SHARE
    # At first, the nodes also set up the connections by which the pool grows.
    assert statistics.mean(goodput[-5:]) >= (1 - NOISE) * capacity


@cases(("http", "tcp"), ("resp", "tcp"))
def test_service_resumes_after_pause(cluster: LocalCluster, pool: Pool, rate: float) -> None:
    with staying_alive(cluster):
        with paused(cluster):
            pool.offer(rate, PAUSE_S)
        share = share_after_recovery(pool, rate)
    assert share >= MIN_SUCCESS_SHARE


@cases()
def test_service_resumes_after_leader_dies(cluster: LocalCluster, pool: Pool, rate: float) -> None:
    """The leader first goes silent, like a failed host, until a load balancer would remove it."""
    leader = busiest_leader(cluster)
    cluster.nodes[leader].process.send_signal(signal.SIGSTOP)
    pool.offer(rate, PAUSE_S)
    kill(cluster, leader)
    with staying_alive(cluster):
        share = share_after_recovery(pool, rate)
    assert share >= MIN_SUCCESS_SHARE


@pytest.mark.nightly
@pytest.mark.parametrize(("transport", "reads"), [("tcp", "quorum")])
@pytest.mark.parametrize("protocol", ["http", "resp"])
@pytest.mark.parametrize("quota", [0.05, 0.1, 0.2])
def test_slow_nodes_resume(cluster: LocalCluster, pool: Pool, quota: float) -> None:
    """An idle node needs about 3% of a core, so little of its capacity is available in time."""
    with ExitStack() as stack:
        reserve(stack, cluster.pids, quota)
        rate = min(0.4, 2.5 * quota) * pool.saturate(32, 3)

        def recovers() -> bool:
            return any(pool.success_share(rate, 3) >= MIN_SUCCESS_SHARE for _ in range(8))

        assert recovers()
        with paused(cluster):
            pool.offer(rate, PAUSE_S)
        assert recovers()
        leader = busiest_leader(cluster)
        cluster.nodes[leader].process.send_signal(signal.SIGSTOP)
        pool.offer(rate, PAUSE_S)
        kill(cluster, leader)
        assert recovers()


def redis_py(stack: ExitStack, cluster: LocalCluster) -> Callable[[], object]:
    client = redis.Redis(
        *parse_address(cluster.resp[0]),
        ssl=True,
        password=PASSWORD,
        max_connections=POOL_SIZES["tls"],
        socket_timeout=TIMEOUT_S,
        socket_connect_timeout=TIMEOUT_S,
        retry=Retry(NoBackoff(), RETRIES),
    )
    stack.enter_context(client)
    return lambda: client.set("key", "value")


def urllib3_pool(stack: ExitStack, cluster: LocalCluster) -> Callable[[], object]:
    client = urllib3.connection_from_url(
        cluster.urls[0],
        headers=http_client.auth_headers(),
        maxsize=POOL_SIZES["tls"],
        timeout=TIMEOUT_S,
        retries=RETRIES,
    )
    stack.enter_context(client)
    return lambda: client.request("PUT", "/v1/keys/key", body=b"value").status < 300


@pytest.mark.nightly
@pytest.mark.parametrize(("transport", "reads"), [("tls", "quorum")])
@pytest.mark.parametrize(("protocol", "library"), [("resp", redis_py), ("http", urllib3_pool)])
def test_library_resumes_after_pause(
    cluster: LocalCluster, capacity: float, library: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python clients are slow, so they overload a node only with TLS handshakes."""
    assert cluster.certs
    monkeypatch.setenv("SSL_CERT_FILE", str(cluster.certs.ca))
    rate = capacity / 100

    def offer(seconds: float) -> list[Any]:
        started = time.monotonic()
        calls = []
        for number in range(round(rate * seconds)):
            time.sleep(max(0, started + number / rate - time.monotonic()))
            calls.append(threads.submit(call))
        return calls

    threads = ThreadPoolExecutor(POOL_SIZES["tls"], initializer=os.nice, initargs=(-20,))
    with ExitStack() as stack, threads:
        call = library(stack, cluster)
        assert call()
        with paused(cluster):
            offer(PAUSE_S)
        offer(RECOVERY_S)
        calls = offer(2)
        offer((1 + RETRIES) * TIMEOUT_S)
    share = statistics.mean(not each.exception() and each.result() for each in calls)
    print(f"recovery at {rate:.0f}/s: {share:.1%}")
    assert share >= MIN_SUCCESS_SHARE
