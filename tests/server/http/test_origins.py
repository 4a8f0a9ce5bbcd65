"""Tests that cross-site browser requests are rejected on every endpoint."""

from collections.abc import AsyncIterator

import pytest

from raftcache.cache.ops import Set
from raftcache.server.http import AllowedHosts
from raftcache.server.http.endpoint import ENDPOINTS
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RunningServer, http_server, listening

REQUESTS = [
    ("GET", "/v1/keys/a", None),
    ("GET", "/v1/keys/a?consistency=stale", None),
    ("HEAD", "/v1/keys/a", None),
    ("PUT", "/v1/keys/a", b"x"),
    ("DELETE", "/v1/keys/a", None),
    ("POST", "/v1/keys/a/incr", None),
    ("POST", "/v1/keys/a/expire?ttl=1s", None),
    ("POST", "/v1/batch", b'[{"op": "set", "key": "a", "value": "x"}]'),
    ("POST", "/v1/cluster/groups/1/transfer", None),
    ("GET", "/v1/cluster", None),
    ("GET", "/metrics", None),
    ("GET", "/openapi.json", None),
    ("GET", "/ui", None),
]
ALL = [
    (each.method, each.path.replace("{key}", "a").replace("{group}", "1"), None)
    for each in ENDPOINTS
    if each.requires_auth
]
"""A request for every authenticated endpoint, though some lack required parameters."""
JSON = {"Content_Type": "application/json"}
CROSS_SITE_HEADERS = [
    {"Sec_Fetch_Site": "cross-site"},
    {"Sec_Fetch_Site": "same-site"},
    {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "navigate", "Sec_Fetch_Dest": "iframe"},
    {"Origin": "http://evil.example"},
    {"Origin": "null"},
    {"Host": "", "Origin": "null"},
    {"Host": "", "Origin": "http://"},
    {"Origin": "http://cache:3000"},
    {"Host": "evil.example"},
    {"Host": "evil.example:8001", "Origin": "http://evil.example:8001"},
    {"Host": "127.0.0.1.evil.example", "Sec_Fetch_Site": "same-origin"},
    {"Host": "localhost.evil.example"},
]


@pytest.mark.parametrize("extra_headers", CROSS_SITE_HEADERS, ids=str)
async def test_cross_site_request_is_rejected_without_effect(
    http: RunningServer, extra_headers: dict[str, str]
) -> None:
    http.service.apply(Set(b"a", b"1"))
    for method, target, body in REQUESTS + ALL:
        headers = {"Host": "cache:8001"} | JSON | extra_headers
        response = await http.send(method, target, body, **headers)
        assert response.code == 403, (method, target)
    assert not http.service.writes
    assert not http.service.batches
    assert not http.service.transfers
    assert not http.service.reads


@pytest.mark.parametrize(
    "extra_headers",
    [
        {"Host": "127.0.0.1:8001"},
        {"Host": "[::1]:8001"},
        {"Host": "LocalHost"},
        {"Host": "cache"},
        {"Host": "host.docker.internal:8001"},
        {"Host": "cache.default.svc.cluster.local."},
        {"Host": "n1.corp.example:8001"},
        {"Host": "cache.example.com"},
        {"Host": "a.b.lb.example.com"},
        {"Host": "127.0.0.1:8001", "Origin": "http://127.0.0.1:8001"},
        {"Host": "127.0.0.1:8001", "Origin": "http://127.0.0.1:8001", "Sec_Fetch_Site": "none"},
        {
            "Host": "localhost",
            "Origin": "https://cache.example.com",
            "Sec_Fetch_Site": "same-origin",
        },
    ],
    ids=str,
)
async def test_non_browser_and_same_origin_requests_are_served(
    with_host_names: RunningServer, extra_headers: dict[str, str]
) -> None:
    for method, target, body in REQUESTS:
        response = await with_host_names.send(method, target, body, **JSON | extra_headers)
        assert response.code in (200, 201, 204, 404), (method, target)


@pytest.fixture
async def with_host_names(service: FakeService) -> AsyncIterator[RunningServer]:
    """Yield a server with configured host names."""
    hosts = AllowedHosts(["n1.corp.example", "cache.example.com", ".lb.example.com"])
    async with listening(http_server(service, SMALL, hosts=hosts)) as port:
        yield RunningServer(service, port)


async def test_host_cache_is_not_crowded_out_by_arbitrary_names() -> None:
    """The fast path handles only requests whose host is cached."""
    hosts = AllowedHosts()
    for number in range(10_000):
        assert hosts.allows(b"x%d" % number)
    assert hosts.allows(b"cache:8001") and b"cache:8001" in hosts.known
    assert len(hosts.known) <= 1000


async def test_wildcard_allows_any_host(service: FakeService) -> None:
    async with listening(http_server(service, SMALL, hosts=AllowedHosts(["*"]))) as port:
        running = RunningServer(service, port)
        assert (await running.send("GET", "/ui", Host="any.example")).code == 200
        assert (await running.send("GET", "/ui", Host="any.example", Origin="http://b")).code == 403


async def test_cross_site_navigation_is_allowed_only_outside_the_api(http: RunningServer) -> None:
    navigation = {
        "Sec_Fetch_Site": "cross-site",
        "Sec_Fetch_Mode": "navigate",
        "Sec_Fetch_Dest": "document",
    }
    assert (await http.send("GET", "/ui", **navigation)).code == 200
    for method, target, _ in REQUESTS + ALL:
        for origin in ("", "http://localhost") if target.startswith("/v1/") else ():
            assert (await http.send(method, origin + target, **navigation)).code == 403, target


async def test_absolute_form_target_host_is_checked(http: RunningServer) -> None:
    assert (await http.send("GET", "http://evil.example/ui")).code == 403
    assert (await http.send("GET", "http://localhost:8001/ui")).code == 200


@pytest.mark.parametrize("path", ["/healthz", "/readyz"])
async def test_health_checks_accept_any_host(http: RunningServer, path: str) -> None:
    assert (await http.send("GET", path, Host="lb.example.com")).code == 200
