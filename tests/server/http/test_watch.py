"""``GET /v1/watch`` and blocking reads: requests, permissions, shutdown and metrics."""

import pytest

from raftcache.cache.ops import Delete
from raftcache.cluster.request_context import RequestContext
from tests.support.acl.code_paths import AS_USER
from tests.support.acl.world import World
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests, resume, watch  # noqa: F401

pytestmark = pytest.mark.usefixtures("close_requests")


@pytest.fixture(scope="module")
def single() -> Stage:
    return Stage(durable=False, size=1)


def wait_for(
    stage: Stage, node: str, key: str, version: int | str = 0, wait: str = "60s"
) -> PendingRequest:
    """Send a blocking read, and check that it does not return at once."""
    tag = version if version == "*" else f'"{version}"'
    headers = [f"If-None-Match: {tag}"] if version else []
    request = PendingRequest(stage, node, f"/v1/keys/{key}?wait={wait}", *headers)
    stage.wait(0.2)
    assert request.data == b""
    return request


@pytest.mark.parametrize(
    ("target", "status"),
    [
        ("/v1/watch", 400),
        ("/v1/watch?key=", 400),
        ("/v1/watch?key=a&prefix=a", 400),
        ("/v1/watch?key=a&cursor=17", 400),
        ("/v1/watch?prefix=" + "a" * (32 * 1024 + 1), 413),
        ("/v1/keys/a?wait=11m", 400),
        ("/v1/keys/a?wait=1s&consistency=stale", 400),
        ("/v1/keys/a?wait=1s&recache=1s", 400),
        ("/v1/keys/a?wait=0", 404),
    ],
    ids=lambda value: str(value)[:40],
)
def test_invalid_request_gets_problem_document(single: Stage, target: str, status: int) -> None:
    request = PendingRequest(single, "n1", target)
    assert request.status(0.1) == status
    assert b"application/problem+json" in request.data


def test_stream_encodes_any_key_and_disables_proxy_buffering(single: Stage) -> None:
    stream = watch(single, "n1", "prefix=%00db1:")
    key = watch(single, "n1", "key=%00db1:%FF")
    names = (b"\0db1:a\r\n\nid: b", b"\0db1:\xff")
    expected = [{name: single.set(name, b"v").version} for name in names]
    assert (stream.summary(), key.summary()) == (expected, expected[1:])
    assert b"X-Accel-Buffering: no" in stream.data and b"text/event-stream" in stream.data


def test_stream_escapes_unicode_line_separators(single: Stage) -> None:
    stream = watch(single, "n1", "prefix=a")
    name = "a\x85\u2028\u2029\x1c".encode()
    version = single.set(name, b"v").version
    assert stream.summary() == [{name: version}]
    assert rb"a\u0085\u2028\u2029\u001c" in stream.data


def test_last_event_id_takes_precedence_over_cursor(single: Stage) -> None:
    stream = watch(single, "n1", "key=c")
    query = f"key=c&cursor={stream.cursor}"
    expected = [{b"c": single.set(b"c", b"v").version}]
    assert (
        stream.summary() == PendingRequest(single, "n1", f"/v1/watch?{query}").summary() == expected
    )
    assert resume(single, "n1", query, stream.cursor).summary() == []


def test_watchers_are_limited_and_released_on_disconnect() -> None:
    stage = Stage(durable=False, size=1, max_watchers=2)
    stage.set(b"present", b"v")
    requests = watch(stage, "n1", "key=a"), wait_for(stage, "n1", "a")
    for target in ("/v1/watch?key=a", "/v1/keys/a?wait=1s"):
        rejected = PendingRequest(stage, "n1", target)
        assert rejected.status() == 503 and b"too-many-watchers" in rejected.data
    assert PendingRequest(stage, "n1", "/v1/keys/present?wait=1s").status() == 200
    page = stage.node().metrics.render()[0]
    assert b'raftcache_watchers{kind="read"} 1.0' in page
    assert b'raftcache_watch_resyncs_total{reason="start"} 1.0' in page
    for request in requests:
        request.close()
    stage.wait(0.1)
    assert stage.node().watches.counters.watchers == {"stream": 0, "read": 0}


def test_watch_requires_permission_on_whole_prefix_until_it_ends() -> None:
    env = World(native=False)
    stage = env.stage
    env.set_user("user", ["+get", "%R~a:*", "%W~b:*"])
    for query in ("key=b:s", "prefix=", "prefix=a", "prefix=b:"):
        assert PendingRequest(stage, "n2", f"/v1/watch?{query}", AS_USER).status() == 403
    stream = watch(stage, "n2", "prefix=a:", AS_USER)
    reader = PendingRequest(stage, "n2", "/v1/keys/a:none?wait=60s", AS_USER)
    env.run_as_admin(["MSET", "a:s", "v", "b:s", "v"], ["SET", "b:n", "v"])
    assert [[*each] for each in stream.summary()] == [[b"a:s"]]
    env.set_user("user", ["+get", "~b:*"])
    assert (stream.summary(0.1), stream.ended, reader.status(0.1)) == ([], True, 403)
    assert resume(stage, "n2", "prefix=a:", stream.cursor, AS_USER).status() == 403


def test_shutdown_ends_streams_and_blocking_reads() -> None:
    stage = Stage(size=1)
    stream = watch(stage, "n1", "key=a")
    reader = wait_for(stage, "n1", "b", stage.set(b"b", b"v").version)
    stage.cluster.stop("n1", 60.0, lambda name: None)
    assert (reader.status(1.0), stream.ended) == (304, True)


def test_blocking_read_returns_when_key_is_created_changed_deleted_or_expired() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3)
    names = stage.cluster.names
    readers = [wait_for(stage, name, "a") for name in names]
    version = stage.set(b"a", b"first").version
    assert all(each.status(0.5) == 200 and each.data.endswith(b"first") for each in readers)
    readers = [wait_for(stage, name, "a", version) for name in names]
    version = stage.set(b"a", b"second", ttl_ms=1500).version
    assert all(each.status(0.5) == 200 and each.data.endswith(b"second") for each in readers)
    readers = [wait_for(stage, name, "a", version) for name in names]
    assert [each.status(1.0) for each in readers] == [404] * 4
    stage.set(b"a", b"holder")
    reader = wait_for(stage, "n1", "a", "*")
    stage.set(b"a", b"renewed")
    stage.write(Delete(b"a"))
    assert reader.status(0.5) == 404


def test_blocking_read_sees_change_from_before_its_watcher_started(single: Stage) -> None:
    node = single.node()
    version = single.set(b"early", b"v").version
    read = node.watches.read_when_changed(
        b"early",
        lambda: node.read(RequestContext(node.now() + 1), b"early"),
        lambda result: not result.version,
    )
    assert single.result(node.process.loop.create_task(read)).version == version


def test_blocking_read_ignores_other_keys_and_does_not_count_as_latency() -> None:
    stage = Stage(durable=False, size=1, groups=1)
    present = wait_for(stage, "n1", "a", stage.set(b"a", b"v").version, "3s")
    missing = wait_for(stage, "n1", "b", wait="3s")
    table = stage.node().replicas[0].machine.cache.table
    reads = table.hits + table.misses
    stage.set(b"ab", b"v")
    stage.wait(2.3)
    assert (present.data, missing.data, table.hits + table.misses) == (b"", b"", reads)
    assert (present.status(), missing.status()) == (304, 404)
    assert stage.node().metrics.front_ends[0].seconds["get"].total < 0.1


def test_blocking_read_survives_failover() -> None:
    stage = Stage(durable=False, groups=1)
    follower = stage.followers(0)[0]
    reader = wait_for(stage, follower, "a")
    stage.cluster.crash(stage.leader(0), power=False)
    stage.wait(4.0)
    stage.set(b"a", b"v", follower)
    assert reader.status(0.5) == 200


def test_blocking_read_fails_on_cut_off_node() -> None:
    stage = Stage(durable=False, groups=1)
    leader = stage.leader(0)
    version = stage.set(b"a", b"v").version
    readers = [wait_for(stage, leader, "a", version, wait) for wait in ("600ms", "60s")]
    stage.isolate(leader)
    assert [each.status() for each in readers] == [503, 503]
