"""What a web page can have a browser send is refused, on every path by which requests come."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from raftcache.cache.ops import Set
from raftcache.server.http import Hosts
from raftcache.server.http.endpoint import ENDPOINTS
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, Running, http_server, listening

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
    if each.guarded
]
"""All methods of all paths, though without what some of them need."""
JSON = {"Content_Type": "application/json"}
PAGES = [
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


@pytest.mark.parametrize("said", PAGES, ids=str)
async def test_another_sites_page_gets_nothing_and_changes_nothing(
    http: Running, said: dict[str, str]
) -> None:
    http.service.apply(Set(b"a", b"1"))
    for method, target, body in REQUESTS + ALL:
        headers = {"Host": "cache:8001"} | JSON | said
        answer = await http.send(method, target, body, **headers)
        assert answer.code == 403, (method, target)
    assert not http.service.writes
    assert not http.service.batches
    assert not http.service.transfers
    assert not http.service.reads


@pytest.mark.parametrize(
    "said",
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
async def test_programs_and_the_nodes_own_page_are_served(
    named: Running, said: dict[str, str]
) -> None:
    for method, target, body in REQUESTS:
        answer = await named.send(method, target, body, **JSON | said)
        assert answer.code in (200, 201, 204, 404), (method, target)


@pytest.fixture
async def named(service: FakeService) -> AsyncIterator[Running]:
    """A node that is told how it is called."""
    hosts = Hosts(["n1.corp.example", "cache.example.com", ".lb.example.com"])
    async with listening(http_server(service, SMALL, hosts=hosts)) as port:
        yield Running(service, port)


async def test_names_made_up_by_strangers_do_not_slow_down_those_in_use() -> None:
    """The front takes only requests to names that are remembered."""
    hosts = Hosts()
    for number in range(10_000):
        assert hosts.admits(b"x%d" % number)
    assert hosts.admits(b"cache:8001") and b"cache:8001" in hosts.known
    assert len(hosts.known) <= 1000


async def test_any_host_can_be_allowed(service: FakeService) -> None:
    async with listening(http_server(service, SMALL, hosts=Hosts(["*"]))) as port:
        running = Running(service, port)
        assert (await running.send("GET", "/ui", Host="any.example")).code == 200
        assert (await running.send("GET", "/ui", Host="any.example", Origin="http://b")).code == 403


async def test_a_link_from_elsewhere_can_be_followed(http: Running) -> None:
    followed = {
        "Sec_Fetch_Site": "cross-site",
        "Sec_Fetch_Mode": "navigate",
        "Sec_Fetch_Dest": "document",
    }
    assert (await http.send("GET", "/ui", **followed)).code == 200
    assert (await http.send("POST", "/v1/keys/a/incr", **followed)).code == 403


async def test_a_target_with_a_host_is_judged_by_that(http: Running) -> None:
    assert (await http.send("GET", "http://evil.example/ui")).code == 403
    assert (await http.send("GET", "http://localhost:8001/ui")).code == 200


@pytest.mark.parametrize("path", ["/healthz", "/readyz"])
async def test_load_balancers_may_call_it_what_they_like(http: Running, path: str) -> None:
    assert (await http.send("GET", path, Host="lb.example.com")).code == 200
