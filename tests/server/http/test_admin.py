"""Tests for the cluster, health, metrics and documentation endpoints, and for routing errors."""

import asyncio
import base64
import hashlib
import os
import re
import subprocess
from pathlib import Path

import msgspec
import pytest

from raftcache.cache.ops import Status
from raftcache.cluster.messages import HealthProblem, RemoveRequest
from tests.support.http.server import RunningServer
from tests.support.programs import program

NO_LEADER = HealthProblem(
    code="no-leader",
    severity="critical",
    node=None,
    groups=(0,),
    message="Group 0 has no leader",
    remedy="Restart the nodes",
    unhealthy=True,
    unsafe_to_stop=True,
    reporter="n1",
)
PAGES = [
    "/v1/cluster",
    "/v1/cluster/overview",
    "/healthz",
    "/readyz",
    "/metrics",
    "/openapi.json",
    "/ui",
]


async def test_cluster_status_lists_members_groups_and_slots(http: RunningServer) -> None:
    response = await http.send("GET", "/v1/cluster")
    assert response.headers["content-type"] == "application/json"
    state = response.json()
    assert [member["id"] for member in state["members"]] == ["n1", "n2", "n3"]
    assert [group["leader"] for group in state["groups"]] == ["n1", "n2", "n3", None]
    assert state["slot_ranges"][-1] == [12288, 16383, 3]


async def test_transfer_moves_leadership(http: RunningServer) -> None:
    assert (await http.send("POST", "/v1/cluster/groups/2/transfer")).code == 204
    assert (await http.send("POST", "/v1/cluster/groups/2/transfer?to=n3")).code == 204
    assert http.service.transfers == [(2, None), (2, "n3")]


@pytest.mark.parametrize("target", ["9/transfer", "2/transfer?to=nobody"])
async def test_transfer_to_unknown_group_or_replica_is_404(
    http: RunningServer, target: str
) -> None:
    assert (await http.send("POST", f"/v1/cluster/groups/{target}")).problem == "not-found"


async def test_transfer_unavailable_is_503(http: RunningServer) -> None:
    http.service.fail_with = Status.UNAVAILABLE
    assert (await http.send("POST", "/v1/cluster/groups/2/transfer")).code == 503


async def test_remove_members_passes_ids_and_options(http: RunningServer) -> None:
    for target in ("n2", "n2,n3,n2?allow_under_replication=true", "n2%2Cn3"):
        response = await http.send("DELETE", f"/v1/cluster/members/{target}")
        assert (response.code, response.json()) == (202, {"bytes_to_evict": 1000})
    both = ("n2", "n3")
    expected = [
        RemoveRequest(("n2",)),
        RemoveRequest(both, allow_under_replication=True),
        RemoveRequest(both),
    ]
    assert http.service.removal_requests == expected


@pytest.mark.parametrize(
    ("method", "target"),
    [("DELETE", "members/n2,n9"), ("POST", "force-recovery?without=n9&tokens=0.a")],
)
async def test_cluster_change_rejected_is_409_with_reason(
    http: RunningServer, method: str, target: str
) -> None:
    response = await http.send(method, f"/v1/cluster/{target}")
    assert (response.code, response.problem) == (409, "change-rejected")
    assert response.json()["detail"] == "unknown node n9; the members are n1, n2 and n3"


async def test_remove_members_without_reply_is_504(http: RunningServer) -> None:
    http.service.fail_with = Status.UNAVAILABLE
    assert (await http.send("DELETE", "/v1/cluster/members/n2")).code == 504


async def test_force_recovery_passes_lost_members_and_groups(http: RunningServer) -> None:
    http.service.reason = "Group 0 has no leader."
    response = await http.send("POST", "/v1/cluster/force-recovery?without=n2,n3&tokens=0.a,2.b")
    assert response.json() == {"groups": [0, 2]}
    assert (await http.send("POST", "/v1/cluster/force-recovery?tokens=x")).code == 400
    assert (await http.send("POST", "/v1/cluster/force-recovery")).code == 400
    assert http.service.recoveries == [(("n2", "n3"), [0, 2])]


@pytest.mark.parametrize("page", PAGES)
async def test_head_matches_get_on_admin_endpoints(http: RunningServer, page: str) -> None:
    get = await http.send("GET", page)
    head = await http.send("HEAD", page)
    assert (get.code, head.code, head.body) == (200, 200, b"")
    times = {"date": "", "raftcache-time": ""}
    assert {**get.headers, **times} == {**head.headers, **times}


@pytest.mark.parametrize("page", PAGES)
async def test_admin_endpoints_reject_other_methods(http: RunningServer, page: str) -> None:
    response = await http.send("DELETE", page)
    assert (response.code, response.headers["allow"]) == (405, "GET, HEAD")


@pytest.mark.parametrize(
    "target",
    [
        "/docs/index.css",
        "/docs/../__init__.py",
        "/v1",
        "/v1/key",
        "/v2/keys/a",
        "/healthz/",
        "/v1/cluster/groups/x",
    ],
)
async def test_unknown_path_is_404(http: RunningServer, target: str) -> None:
    assert (await http.send("GET", target)).problem == "not-found"


async def test_healthz_succeeds_while_not_ready(http: RunningServer) -> None:
    http.service.reason = "Group 3 has no leader."
    response = await http.send("GET", "/readyz")
    assert (response.code, response.problem) == (503, "not-ready")
    assert response.json()["detail"] == "Group 3 has no leader."
    assert (await http.send("GET", "/healthz")).code == 200


async def test_readyz_replicated_fails_while_groups_lack_replicas(http: RunningServer) -> None:
    assert (await http.send("GET", "/readyz?replicated=true")).code == 200
    http.service.missing_replicas = "group 0 has 1 of 3 live, caught-up replicas"
    assert (await http.send("GET", "/readyz")).code == 200
    response = await http.send("GET", "/readyz?replicated=true")
    assert (response.code, response.json()["detail"]) == (503, http.service.missing_replicas)
    assert response.json()["stoppable"] == ["n2"]


async def test_metrics_returns_rendered_page(http: RunningServer) -> None:
    response = await http.send("GET", "/metrics?name[]=x")
    assert response.body == b"raftcache_up 1\n"
    assert response.headers["content-type"].startswith("text/plain")


async def test_dashboard_is_self_contained_and_has_strict_csp(
    http: RunningServer,
) -> None:
    page = await http.send("GET", "/ui")
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert re.findall(rb"innerHTML|@import|src=| style=| on[a-z]+=\"", page.body) == []
    policy = page.headers["content-security-policy"]
    assert "default-src 'none'" in policy and "unsafe" not in policy
    for tag in (b"style", b"script"):
        (text,) = re.findall(rb"<%b>(.*?)</%b>" % (tag, tag), page.body, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text).digest()).decode()
        assert f"{tag.decode()}-src 'sha256-{digest}'" in policy


@pytest.mark.e2e
@pytest.mark.parametrize("dead", [False, True])
async def test_dashboard_renders_cluster_state_in_browser(
    http: RunningServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dead: bool
) -> None:
    overview = http.service.overviews.overview()
    nodes = tuple(msgspec.structs.replace(node, connected=not dead) for node in overview.nodes)
    groups = tuple(msgspec.structs.replace(group, leader="n1") for group in overview.groups)
    overview = msgspec.structs.replace(overview, nodes=nodes)
    if dead:
        overview = msgspec.structs.replace(overview, problems=(NO_LEADER,))
    else:
        overview = msgspec.structs.replace(overview, groups=groups, problems=())
    monkeypatch.setattr(http.service, "overview", lambda: overview)
    browser = await asyncio.create_subprocess_exec(
        program("chromium", "chromium"),
        *("--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"),
        *(("--no-sandbox",) if os.geteuid() == 0 else ()),  # the sandbox does not work as root
        f"--user-data-dir={tmp_path}",
        *("--virtual-time-budget=3000", "--dump-dom", f"http://127.0.0.1:{http.port}/ui"),
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    async with asyncio.timeout(60):
        dom, _ = await browser.communicate()
    summary = "Group 0 has no leader." if dead else "All 3 nodes are up."
    assert f'<b id="summary">{summary}</b>' in dom.decode()
    assert (b'id="details">Do not stop another node.<' in dom) == dead
    assert (b'<span class="down">unreachable</span>' in dom) == dead
    assert (b"leads groups 0, 1, 2 and 3" in dom) != dead
    assert b'id="fullest">n1 uses ' in dom


async def test_metrics_page_is_cached_for_one_second(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages = iter((b"first", b"second"))
    start = http.service.now()
    monkeypatch.setattr(http.observed, "render", lambda: (next(pages), "text/plain"))
    for elapsed, expected in ((0.0, b"first"), (0.9, b"first"), (1.1, b"second")):
        monkeypatch.setattr(http.service, "now", lambda now=start + elapsed: now)
        assert (await http.send("GET", "/metrics")).body == expected
