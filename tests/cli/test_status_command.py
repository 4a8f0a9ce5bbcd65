"""Tests of the output and exit status of ``raftcache status``."""

from __future__ import annotations

import io
from typing import Any

import msgspec
import pytest
import typer
from rich.console import Console

from raftcache.cli import status as status_command
from raftcache.cli.status import (
    awaits_rollback,
    is_changing,
    is_healthy,
    members_table,
    placement_notes,
    print_status,
)
from raftcache.cluster.control.health import BROKEN_LINK, DISK_UNRESPONSIVE, STARVED
from raftcache.cluster.status_schema import SplitStatus
from raftcache.tools import http_client
from tests.support.cli.cluster_views import MOVE, replica, view_of
from tests.support.cli.stub import StubFactory


@pytest.mark.parametrize(
    ("ready", "disk_writable", "expected"),
    [
        (True, (True, True), "ready"),
        (False, (True, True), "not ready"),
        (True, (True, False), "disk full"),
        (False, (False, False), "disk full"),
    ],
)
def test_status_shows_member_state(
    ready: bool, disk_writable: tuple[bool, ...], expected: str
) -> None:
    groups = [
        {
            "id": i,
            "leader": "n1",
            "replicas": ["n1"],
            "entries": 1,
            "bytes": 1,
            "disk_writable": writable,
        }
        for i, writable in enumerate(disk_writable)
    ]
    member = {"id": "n1", "http": "[fd00::1]:8001", "self": True}
    view = view_of("n1", ["n1", "n1"], members="n1", groups=groups, ready=ready)
    view["members"][0] |= member
    console = Console(file=io.StringIO(), width=120)
    console.print(members_table(view, {"n1": view}))
    assert isinstance(console.file, io.StringIO)
    line = next(li for li in console.file.getvalue().splitlines() if "n1" in li)
    assert line.split("[fd00::1]:8001")[1].split("  ")[1].strip() == expected


def test_status_reports_unreachable_peers_and_clock_skew(
    capsys: pytest.CaptureFixture[str],
) -> None:
    missing = "the name cache-2.cache does not exist"

    def view(name: str, ahead_s: float) -> dict[str, Any]:
        members = [
            member | {"connected": member["id"] != "n3"} for member in view_of(name)["members"]
        ]
        members[2]["reason"] = missing
        return view_of(name, clock_error_s=ahead_s) | {"members": members}

    views = {"n1": view("n1", 0.01), "n2": view("n2", -30.0), "n3": None}
    print_status(views["n1"] or {}, views, {"n3": "http://n3:1: connection refused"})
    output = capsys.readouterr().out
    assert f"n1 cannot reach n3: {missing}" in output
    assert "n3 is unreachable: http://n3:1: connection refused" in output
    assert "n2 has clock skew: 30.0 s behind cluster time" in output
    assert "n1 has clock skew" not in output


def test_status_ignores_other_node_at_member_address(stub: StubFactory) -> None:
    queried, url = view_of("n1"), stub(200, msgspec.json.encode(view_of("n2"))).url
    for member in queried["members"]:
        member["url"] = url
    views, errors = status_command.fetch_member_views(queried, url)
    assert views["n3"] is None and [*errors] == ["n3"]
    assert str(errors["n3"]) == f"{url}: the address belongs to another node"


@pytest.mark.parametrize(
    ("warning", "error", "peer_report", "excused"),
    [
        ("n1 reload", http_client.TlsHandshakeError, {}, True),
        ("n2 authentication", PermissionError, {}, True),
        ("n3 authentication", PermissionError, {}, False),
        ("n2 expiration", http_client.TlsHandshakeError, {}, False),
        ("n2 reload", http_client.UnavailableError, {}, False),
        ("n2 reload", PermissionError, {"not_ready_reason": "the node is stopping"}, False),
        ("n2 reload", PermissionError, {"connected": False}, False),
    ],
)
def test_warning_excuses_only_ready_member_with_other_credentials(
    stub: StubFactory, warning: str, error: Any, peer_report: dict[str, Any], excused: bool
) -> None:
    member = {"id": "n2", "connected": True, "not_ready_reason": None} | peer_report
    url = stub(200, msgspec.json.encode({"nodes": [member]})).url
    queried = view_of("n1") | {"warnings": [{"node": warning[:2], "kind": warning[3:]}]}
    assert bool(status_command.excused_members(queried, url, {"n2": error("")})) == excused


def test_status_shows_zones_releases_leaving_nodes_and_remote_groups(
    capsys: pytest.CaptureFixture[str],
) -> None:
    placement = ["n2 n3", "n3"]
    queried = view_of("n1", placement, leaving="n3")
    queried["members"][2]["zone"] = "east"
    other = view_of("n2", placement, groups=[replica(0, "n2 n3", entries=1234)])
    print_status(queried, {"n1": queried, "n2": other, "n3": None}, {})
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert "n3 n3:1 unreachable, leaving east 0.1.0 1" in lines
    assert any(line.startswith("0 n2 n2, n3 (?)") and "1,234" in line for line in lines)
    assert "1 n3 n3 (?)" in lines


@pytest.mark.parametrize(
    ("move", "messages"),
    [
        ({}, "Copying group 2 from n1 to n4: 61 of 170 MB. 3 of 4 moves remaining, about 9 s."),
        (
            {
                "copied_bytes": 0,
                "bytes": 5000,
                "moves_left": 1,
                "total_moves": 1,
                "seconds_left": None,
            },
            "Copying group 2 from n1 to n4: 0 of 5 KB. 1 of 1 move remaining.",
        ),
        ({"target": None}, "Group 2: removing replica on n2. 3 of 4 moves remaining, about 9 s."),
    ],
)
def test_status_describes_current_move(move: dict[str, Any], messages: str) -> None:
    assert placement_notes(view_of("n1", move=MOVE | move)) == [messages]


def test_status_reports_blocked_rebalance_and_shared_zones() -> None:
    view = view_of("n1", ["n1 n2 n3"] * 3, rebalance_blocked_reason="group 1 has no leader")
    view["placement"][0]["shares_zone"] = view["placement"][2]["shares_zone"] = True
    assert placement_notes(view) == [
        "Groups 0 and 2 have two replicas in the same zone.",
        "Rebalancing is blocked: group 1 has no leader.",
    ]
    assert not is_healthy(view, {"n1": view})


def test_status_reports_missing_replicas() -> None:
    view = view_of("n1", ["n1 n2 n3"] * 3, under_replicated=[0, 2])
    assert placement_notes(view) == ["Under-replicated: groups 0 and 2."]
    assert not is_healthy(view, {"n1": view})
    alone = view_of("n1", ["n1"], members="n1")
    assert placement_notes(alone)[0].startswith(
        "The cluster has 1 member, but the replication factor is 3"
    )
    assert is_healthy(alone, {"n1": alone})


@pytest.mark.parametrize(
    ("reason", "note"),
    [
        (None, "Splitting group 1 (3 of 4 groups): 40% of the keys divided."),
        ("not stable", "Waiting to split group 1 (3 of 4 groups): not stable."),
    ],
)
def test_status_shows_split_and_waits_only_if_it_is_due(reason: str | None, note: str) -> None:
    due = reason is None
    view = view_of("n1", split=msgspec.to_builtins(SplitStatus(1, 3, 4, 0.4, reason, due)))
    assert placement_notes(view) == [note]
    assert is_changing(dict.fromkeys(("n1", "n2", "n3"), view)) == due


@pytest.mark.parametrize("change", [{"move": MOVE}, {"leaving": "n3"}, {"members": "n1 n2 n3 n4"}])
def test_status_wait_continues_while_any_node_reports_a_change(change: dict[str, Any]) -> None:
    nodes = {name: view_of(name) for name in ("n1", "n2", "n3")}
    assert not is_changing(nodes)
    nodes["n2"] = view_of("n2", **change)
    assert is_changing(nodes) and is_healthy(nodes["n1"], nodes)


@pytest.mark.parametrize(
    ("cause", "healthy"), [(STARVED, True), (DISK_UNRESPONSIVE, False), (BROKEN_LINK, False)]
)
def test_status_tolerates_overload_but_no_other_degradation(cause: str, healthy: bool) -> None:
    view = view_of("n1", ["n1 n2 n3"])
    view["members"][1]["degraded"] = cause
    assert is_healthy(view, {"n1": view}) == healthy


def test_status_shows_a_slow_node_as_healthy(capsys: pytest.CaptureFixture[str]) -> None:
    views = {name: view_of(name, ["n1 n2 n3"]) for name in ("n1", "n2", "n3")}
    views["n1"]["members"][1]["slow"] = True
    print_status(views["n1"], views, {})
    assert capsys.readouterr().out.count("slow") == 1
    assert is_healthy(views["n1"], views)


def test_status_reports_a_full_node_as_full(capsys: pytest.CaptureFixture[str]) -> None:
    groups = [replica(group, "n1 n2", bytes=245) for group in range(4)]
    views = {
        name: view_of(name, ["n1 n2"] * 4, "n1 n2", groups=groups, capacity_bytes=capacity)
        for name, capacity in (("n1", 4000), ("n2", 1000))
    }
    for group in views["n1"]["memory"]["groups"]:
        group.update(bytes=245, pinned_bytes=10, limit_bytes=950)
    print_status(views["n1"], views, {})
    output = capsys.readouterr().out
    assert "Fullest node: n2, at 98.0% of its 1000 B capacity (40 B cannot be evicted)." in output
    assert output.count("%") == 1


def test_status_shows_data_capacity_and_limit(capsys: pytest.CaptureFixture[str]) -> None:
    groups = [replica(0, "n1", bytes=1500 * 2**20)]
    view = view_of("n1", ["n1"], "n1", groups=groups, capacity_bytes=1600 * 2**20)
    view["memory"] |= {"resident_bytes": 1950 * 2**20, "resident_bound_bytes": 2**31}
    print_status(view, {"n1": view}, {})
    output = " ".join(capsys.readouterr().out.split())
    assert "DATA CAPACITY RESIDENT LIMIT" in output
    assert "1.5 GB 1.6 GB 1.9 GB 2.0 GB" in output
    assert "Its memory limit is 2.0 GB." in output
    assert "exceeds" not in output


@pytest.mark.parametrize("columns", [None, 80, 140])
def test_status_truncates_nothing_with_long_host_names(
    columns: int | None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if columns:
        monkeypatch.setattr(Console, "is_terminal", True)
        monkeypatch.setenv("TERM", "xterm")
        monkeypatch.setenv("COLUMNS", str(columns))
    names = " ".join(f"production-raftcache-{number}" for number in range(3))
    groups = [replica(0, names, entries=123_456, bytes=2**29)]
    views = {name: view_of(name, [names], names, groups=groups) for name in names.split()}
    queried = views["production-raftcache-0"]
    for member in queried["members"]:
        member["http"] = f"{member['id']}.production-raftcache-peers.default.svc.cluster.local:8000"
    print_status(queried, views, {})
    output = capsys.readouterr().out
    assert "\N{HORIZONTAL ELLIPSIS}" not in output and output.count("123,456") == 4
    assert columns or queried["members"][0]["http"] in output


def test_status_fails_if_any_node_reports_memory_alarm(
    capsys: pytest.CaptureFixture[str],
) -> None:
    view = view_of("n1", ["n1"], members="n1", groups=[replica(0, "n1")])
    assert is_healthy(view, {"n1": view})
    other = view_of("n2", ["n1"])
    other["memory"] |= {
        "alarm": "Group 0 is nearly full.",
        "resident_bytes": 2048,
        "resident_bound_bytes": 1024,
    }
    other["memory"]["groups"][0] |= {
        "bytes": 950,
        "pinned_bytes": 900,
        "limit_bytes": 1000,
        "recent_evictions": 2,
    }
    assert not is_healthy(view, {"n1": view, "n2": other})
    print_status(view, {"n1": view, "n2": other}, {})
    output = " ".join(capsys.readouterr().out.split())
    assert "Low memory: Group 0 is nearly full." in output
    assert "Last minute: 2 keys evicted, 0 writes rejected" in output
    assert "n2 exceeds its memory limit: 2.0 KB of 1.0 KB" in output
    other["memory"]["groups"][0]["recent_rejected_writes"] = 1
    print_status(view, {"n1": view, "n2": other}, {})
    output = capsys.readouterr().out
    assert "Writes were rejected recently" in output and "Low memory" not in output


@pytest.mark.parametrize(("unhealthy_polls", "exit_code"), [(1, 0), (1_000, 1)])
def test_status_tolerates_leadership_transfer_but_not_lasting_failure(
    monkeypatch: pytest.MonkeyPatch, unhealthy_polls: int, exit_code: int
) -> None:
    ready = view_of("n1", ["n1"], members="n1", groups=[replica(0, "n1")])
    transferring = ready | {"ready": False, "not_ready_reason": "group 0 has no known leader"}
    responses = iter([transferring] * unhealthy_polls)
    monkeypatch.setattr(http_client, "fetch_cluster_status", lambda _: ("", next(responses, ready)))
    with pytest.raises(typer.Exit) as exited:
        status_command.status(as_json=True)
    assert exited.value.exit_code == exit_code


@pytest.mark.parametrize(
    ("members", "remedy"), [("n1 n2 n3", "add a replacement and run"), ("n1 n2 n3 n4", "run")]
)
def test_status_names_remedy_for_unreachable_member(members: str, remedy: str) -> None:
    view = view_of("n1", ["n1 n2 n3"], members=members)
    view["members"][1]["connected"] = False
    expected = f"Restart or reconnect n2, or {remedy} `raftcache remove-node n2`."
    assert expected in placement_notes(view)


def test_status_ignores_memory_report_that_lacks_a_group(
    capsys: pytest.CaptureFixture[str],
) -> None:
    view = view_of("n1", ["n1", "n1"], members="n1", groups=[replica(0, "n1"), replica(1, "n1")])
    other = view_of("n2", ["n1"])
    other["memory"]["groups"][0]["rejected_writes"] = 987
    print_status(view, {"n1": view, "n2": other}, {})
    assert "987" not in capsys.readouterr().out


def test_status_accepts_the_view_of_an_older_node(capsys: pytest.CaptureFixture[str]) -> None:
    view = view_of("n1", members="n1")
    for field in "on_trial", "differing_releases", "warnings":
        del view[field]
    assert not is_changing({"n1": view}) and not awaits_rollback({"n1": view})
    print_status(view, {"n1": view}, {})
    assert "n1" in capsys.readouterr().out
