"""Adding and removing nodes is transparent to clients with operations in progress.

One cluster grows from three nodes to five and then six, and loses its first three, so that every
replica moves. Each *span* is a generator that starts an interaction before the moves and completes
it afterward.
"""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from pymemcache.client.base import Client as Memcached
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache.cache.databases import DATABASES
from raftcache.cluster.slots import SlotMap
from raftcache.config import split_address
from raftcache.testing.local_cluster import (
    ClusterSpec,
    LocalCluster,
    cluster_status,
    is_ready,
    not_ready_reason,
)
from raftcache.tools import http_client
from tests.support.processes.cluster import kill, missing, until_replicated, write
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

GROUPS = 6
N1, N2, N3, N4, N5, N6 = range(6)
"""Indexes of the nodes."""


def in_every_group(name: str) -> list[str]:
    slots = SlotMap(GROUPS)
    keys = (f"{name}-{number}" for number in range(100))
    found = {slots.group_of(key.encode()): key for key in keys}
    return [found[group] for group in range(GROUPS)]


def wait_until_settled(url: str, *members: str) -> dict[str, Any]:
    """Wait until the cluster has exactly ``members``, all hosting groups, with no moves left.
    Return its status.
    """
    status: dict[str, Any] = {}

    def is_settled() -> bool:
        status.update(cluster_status(url) or {"ready": False})
        if not status["ready"] or status["move"] or status["rebalance_blocked_reason"]:
            return False
        groups = status["placement"]
        hosting = {name for group in groups for name in group["replicas"]}
        complete = all(x["leader"] and len(x["replicas"]) == min(3, len(members)) for x in groups)
        return complete and hosting == {member["id"] for member in status["members"]} == {*members}

    wait_until(is_settled, f"the members are {members}")
    return status


def total_budget(status: dict[str, Any]) -> int:
    return sum(group["budget_bytes"] for group in status["placement"])


def remove(url: str, members: str) -> None:
    """Remove members, retrying because a newly elected leader of group 0 may not reply in time."""

    def accepted() -> bool:
        response = http_client.request_node(
            url, "DELETE", f"/v1/cluster/members/{members}", timeout_s=20
        )
        assert response.status in (202, 504), response.detail
        return response.status == 202

    wait_until(accepted, f"{members} is leaving")


class Clients:
    """Factory of clients that never retry, by node index."""

    def __init__(self, cluster: LocalCluster, stack: contextlib.ExitStack) -> None:
        self._cluster = cluster
        self._stack = stack

    def redis(self, node: int, database: int = 0) -> Any:
        host, port = split_address(self._cluster.resp[node])
        no_retry = Retry(NoBackoff(), 0)
        client = redis.Redis(host, port, database, decode_responses=True, retry=no_retry)
        return self._stack.enter_context(client)

    def memcached(self, node: int) -> Any:
        client = Memcached(split_address(self._cluster.memcached[node]), default_noreply=False)
        return self._stack.enter_context(contextlib.closing(client))

    def http(
        self, node: int, method: str, key: str, headers: dict[str, str] | None = None
    ) -> http_client.HttpResponse:
        url = self._cluster.urls[node]
        body = b"value" if method == "PUT" else None
        return http_client.request_node(
            url, method, f"/v1/keys/{key}", body, headers=headers, timeout_s=20
        )


# -- spans

Span = Callable[[Clients], Iterator[None]]


def lock_keeps_owner(clients: Clients) -> Iterator[None]:
    locks = [clients.redis(N1).lock(key, timeout=3600) for key in in_every_group("lock")]
    assert all(lock.acquire(blocking=False) for lock in locks)
    yield
    other = clients.redis(N4)
    for lock in locks:
        assert not other.lock(lock.name).acquire(blocking=False)
        lock.release()
        assert other.lock(lock.name).acquire(blocking=False)


def unchanged_watch_commits(clients: Clients) -> Iterator[None]:
    keys = in_every_group("watched")
    pipeline = clients.redis(N2).pipeline()
    clients.redis(N1).mset(dict.fromkeys(keys, 1))
    pipeline.watch(*keys, *in_every_group("absent"))
    yield
    pipeline.multi()
    for key in keys:
        pipeline.incr(key)
    assert pipeline.execute() == [2] * GROUPS


def changed_watch_aborts(clients: Clients) -> Iterator[None]:
    """A write aborts the transaction whether it precedes or follows the move, even if the value is
    the same.
    """
    keys = in_every_group("changed")
    clients.redis(N1).mset(dict.fromkeys(keys, 1))
    pipelines = [clients.redis(N3).pipeline() for _ in keys]
    for key, pipeline in zip(keys, pipelines, strict=True):
        pipeline.watch(key)
    clients.redis(N1).mset(dict.fromkeys(keys[::2], 1))
    yield
    clients.redis(N5).mset(dict.fromkeys(keys[1::2], 1))
    for key, pipeline in zip(keys, pipelines, strict=True):
        pipeline.multi()
        with pytest.raises(redis.WatchError, match="changed"):
            pipeline.incr(key).execute()


def script_reaches_new_nodes(clients: Clients) -> Iterator[None]:
    keys = in_every_group("scripted")[:2]
    digest = clients.redis(N1).script_load(
        "return redis.call('INCR', KEYS[1]) + redis.call('INCR', KEYS[2])"
    )
    yield
    assert clients.redis(N6).evalsha(digest, 2, *keys) == 2


def idempotent_retry_applies_once(clients: Clients) -> Iterator[None]:
    def counted(node: int) -> list[int]:
        return [
            clients.http(node, "POST", f"{key}/incr", {"Idempotency-Key": key}).json["value"]
            for key in in_every_group("once")
        ]

    assert counted(N1) == [1] * GROUPS
    yield
    assert counted(N4) == counted(N2) == [1] * GROUPS


def scan_resumes_from_cursor(clients: Clients) -> Iterator[None]:
    keys = [f"scanned-{number}" for number in range(600)]
    first = clients.redis(N1)
    first.mset(dict.fromkeys(keys, 1))
    cursor, found = first.scan(0, "scanned-*", 30)
    assert cursor and 0 < len(found) < len(keys) // GROUPS
    yield
    other = clients.redis(N5)
    while cursor:
        cursor, more = other.scan(cursor, "scanned-*", 30)
        found += more
    assert {*found} == {*keys}  # a split may repeat keys


def cas_token_is_valid_once(clients: Clients) -> Iterator[None]:
    keys = in_every_group("cas")
    first = clients.memcached(N1)
    first.set_many(dict.fromkeys(keys, "old"))
    read = first.gets_many(keys)
    yield
    other = clients.memcached(N6)
    for expected in (True, False):
        assert [other.cas(key, "new", read[key][1]) for key in keys] == [expected] * GROUPS


def etag_is_valid_once(clients: Clients) -> Iterator[None]:
    tags = {key: clients.http(N1, "PUT", key).headers["ETag"] for key in in_every_group("tagged")}
    yield
    for key, tag in tags.items():
        responses = [clients.http(node, "PUT", key, {"If-Match": tag}) for node in (N4, N5)]
        assert [response.status for response in responses] == [200, 412]


def databases_keep_keys(clients: Clients) -> Iterator[None]:
    keys = in_every_group("everywhere")
    for database in range(DATABASES):
        clients.redis(N2, database).mset(dict.fromkeys(keys, database))
    yield
    for database in range(DATABASES):
        assert clients.redis(N4, database).mget(keys) == [str(database)] * GROUPS


def expirations_are_preserved(clients: Clients) -> Iterator[None]:
    dated, long, short, deleted = map(in_every_group, ("dated", "long", "short", "deleted"))
    first = clients.redis(N3)
    date = int(time.time() + 3600) * 1000
    for key in dated:
        first.set(key, 1, pxat=date)
    for keys, milliseconds in ((long, 3_600_000), (short, 1000), (deleted, None)):
        for key in keys:
            first.set(key, 1, px=milliseconds)
    dates = [first.pexpiretime(key) for key in long]
    expired_at = time.time() + 1
    first.delete(*deleted)
    yield
    other = clients.redis(N6)
    assert [other.pexpiretime(key) for key in dated] == [date] * GROUPS
    # The expiration time of a TTL depends on the leader's estimate of the cluster time.
    assert [other.pexpiretime(key) for key in long] == pytest.approx(dates, abs=500)
    wait_until(lambda: other.time()[0] > expired_at, "a second has passed")
    assert other.exists(*short, *deleted) == 0


def removed_node_forwards(clients: Clients) -> Iterator[None]:
    clients.memcached(N1).set("forwarded", "there")
    yield
    first = clients.memcached(N1)
    wait_until(lambda: first.stats()[b"curr_items"] == 0, "its replicas are deleted")
    assert first.stats("settings")[b"evictions"] == b"on"
    assert first.get("forwarded") == b"there"


SPANS: list[Span] = [
    lock_keeps_owner,
    unchanged_watch_commits,
    changed_watch_aborts,
    script_reaches_new_nodes,
    idempotent_retry_applies_once,
    scan_resumes_from_cursor,
    cas_token_is_valid_once,
    etag_is_valid_once,
    databases_keep_keys,
    expirations_are_preserved,
    removed_node_forwards,
]


# -- writers: each call increments the writer's counter in every group and returns the values

Writer = Callable[[], list[int]]


def transaction_writer(clients: Clients, node: int) -> Writer:
    keys = in_every_group(f"multi-{node}")
    client = clients.redis(node)

    def count() -> list[int]:
        pipeline = client.pipeline()
        for key in keys:
            pipeline.incr(key)
        return list(pipeline.execute())

    return count


def memcached_writer(clients: Clients, node: int) -> Writer:
    keys = in_every_group(f"memcached-{node}")
    client = clients.memcached(node)
    client.set_many(dict.fromkeys(keys, 0))
    return lambda: [client.incr(key, 1) for key in keys]


def http_writer(clients: Clients, node: int) -> Writer:
    keys = in_every_group(f"http-{node}")
    responses = partial(map, lambda key: clients.http(node, "POST", f"{key}/incr").json)
    return lambda: [response.get("value", response) for response in responses(keys)]


def keep_writing(writer: Writer, stop: threading.Event) -> None:
    """Write until one iteration after ``stop``. Raise if a write fails, is lost or is applied
    twice.
    """
    count = 0
    last = False
    while not last:
        count += 1
        last = stop.wait(0.01)
        assert writer() == [count] * GROUPS


class RebalancedCluster:
    """A cluster whose groups have all split and moved, with the observations along the way."""

    def __init__(self, cluster: LocalCluster, clients: Clients) -> None:
        self.cluster = cluster
        self.spans = {span: span(clients) for span in SPANS}
        for generator in self.spans.values():
            next(generator)
        self.three = wait_until_settled(cluster.urls[N1], "n1", "n2", "n3")
        stop = threading.Event()
        with ThreadPoolExecutor(6) as threads, contextlib.ExitStack() as stack:
            stack.callback(stop.set)

            def write_at(*nodes: int) -> list[Any]:
                kinds = zip((transaction_writer, memcached_writer, http_writer), nodes, strict=True)
                return [threads.submit(keep_writing, kind(clients, at), stop) for kind, at in kinds]

            self.writers = write_at(N1, N2, N3)
            for _ in (N4, N5):
                cluster.add_node({"groups": 8})
            cluster.wait_until_ready()
            self.writers += write_at(N4, N5, N4)

            def has_grown() -> bool:  # budgets are raised after the last move has ended
                self.five = wait_until_settled(cluster.urls[N5], *cluster.names)
                return total_budget(self.five) >= 1.599 * total_budget(self.three)

            wait_until(has_grown, "the budgets have grown")
            cluster.add_node()
            cluster.wait_until_ready()
            remove(cluster.urls[N2], "n1,n2,n3")
            wait_until_settled(cluster.urls[N4], "n4", "n5", "n6")


@pytest.fixture(scope="module")
def moved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RebalancedCluster]:
    plan = ClusterSpec(
        2,
        port=0,
        directory=tmp_path_factory.mktemp("moved"),
        settings={"leader_placement": "spread"},
    )
    with LocalCluster(plan) as cluster, contextlib.ExitStack() as stack:
        cluster.wait_until_ready()
        cluster.add_node({"groups": 8})  # a majority with n4 and n5
        cluster.wait_until_ready()
        yield RebalancedCluster(cluster, Clients(cluster, stack))


@pytest.mark.parametrize("span", SPANS)
def test_interaction_survives_rebalancing(moved: RebalancedCluster, span: Span) -> None:
    assert [*moved.spans[span]] == []


def test_rebalancing_fails_loses_or_duplicates_no_write(moved: RebalancedCluster) -> None:
    for writer in moved.writers:
        writer.result()


def test_five_nodes_have_60_percent_more_capacity_than_three(moved: RebalancedCluster) -> None:
    assert total_budget(moved.five) == pytest.approx(1.6 * total_budget(moved.three), rel=0.001)


def test_removed_node_reports_its_removal(moved: RebalancedCluster) -> None:
    url = moved.cluster.urls[N3]
    wait_until(
        lambda: "was removed from the cluster" in not_ready_reason(url),
        "the node has learned of its removal",
    )


def test_cluster_grows_then_recovers_from_one_survivor(tmp_path: Path) -> None:
    with LocalCluster(ClusterSpec(groups=3, port=0, directory=tmp_path)) as cluster:
        cluster.wait_until_ready()
        expected = write(cluster, "kept")
        url = cluster.urls[N3]

        # Neither a new node nor one with data needs the number of groups in its configuration.
        guest = cluster.add_node({"groups": None, "leave_on_stop": True})
        kill(cluster, N1)
        config = cluster.nodes[N1].config
        config.write_text(config.read_text().replace("groups = 3\n", ""))
        assert "groups =" not in config.read_text() + guest.config.read_text()
        cluster.restart(N1)
        for node in (guest, cluster.nodes[N1]):
            assert len(wait_until_settled(node.url, *cluster.names)["placement"]) == 3

        guest.process.send_signal(signal.SIGTERM)
        assert guest.process.wait(60) == 0
        wait_until_settled(url, "n1", "n2", "n3")

        until_replicated(expected, url)
        for position in (N1, N2):
            kill(cluster, position)
        wait_until(
            lambda: not any(x["leader"] for x in _status(url)["groups"]), "no group has a leader"
        )
        rejected = http_client.request_node(
            url, "DELETE", "/v1/cluster/members/n1?timeout=100ms", timeout_s=20
        )
        assert rejected.status == 409
        assert rejected.detail.startswith(
            "group 0 has lost its majority (unreachable: n1, n2): restart"
        )
        tokens = ",".join(_status(url)["recovery_tokens"])
        path = f"/v1/cluster/force-recovery?without=n1,n2&tokens={tokens}"
        forced = http_client.request_node(url, "POST", path, timeout_s=20)
        assert forced.json == {"groups": [0, 1, 2]}
        assert http_client.request_node(url, "POST", path, timeout_s=20).status == 409
        wait_until(lambda: is_ready(url), "the survivor is ready")
        wait_until(
            lambda: all(x["leader"] and x["replicas"] == ["n3"] for x in _status(url)["placement"]),
            "the survivor leads all groups",
        )
        remove(url, "n1,n2?allow_under_replication=true")
        wait_until_settled(url, "n3")
        expected |= write(cluster, "later", url)
        assert missing(url, expected) == []


def _status(url: str) -> Any:
    return http_client.request_node(url, "GET", "/v1/cluster", timeout_s=20).json
