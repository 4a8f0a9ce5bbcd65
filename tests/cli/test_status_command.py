"""Tests of the output and exit status of ``raftcache status``."""

import io
from typing import Any

import msgspec
import pytest
import typer
from rich.console import Console

from raftcache.cli import status as status_command
from raftcache.cli.health import awaits_rollback, is_healthy, problems_of
from raftcache.cli.status import (
    is_changing,
    members_table,
    print_status,
    progress_notes,
)
from raftcache.cluster.control.health import BROKEN_LINK, DISK_UNRESPONSIVE, STARVED
from raftcache.cluster.status_schema import SplitStatus
from raftcache.tools import http_client
from tests.support.cli.cluster_views import MOVE, problem, replica, view_of
from tests.support.cli.stub import StubFactory


def is_judged_healthy(queried: Any, *others: Any) -> bool:
    views = {f"n{number}": view for number, view in enumerate((queried, *others), start=1)}
    return is_healthy(problems_of(queried, views, {}))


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


def test_status_lists_each_problem_once(capsys: pytest.CaptureFixture[str]) -> None:
    full = {"severity": "critical", "unhealthy": True, "unsafe_to_stop": True}
    views = {
        "n1": view_of("n1", problems=[problem("disk-slow"), problem("disk-full", "n1", **full)]),
        "n2": view_of("n2", problems=[problem("disk-full", "n1", "n2", **full)]),
        "n3": None,
    }
    queried = views["n1"] or {}
    print_status(queried, views, problems_of(queried, views, {"n3": OSError("refused")}))
    assert capsys.readouterr().out.partition("Problems\n")[2].splitlines() == [
        "critical disk-full: It fails. Fix it.",
        "warning query-failed: n3 cannot be queried: refused. Check the node and its HTTP address.",
        "warning disk-slow: It fails. Fix it.",
        "Do not stop another node.",
    ]


@pytest.mark.parametrize("unhealthy", [True, False])
def test_status_follows_the_verdict_of_any_member(unhealthy: bool) -> None:
    other = view_of("n2", problems=[problem("new", reporter="n2", unhealthy=unhealthy)])
    assert is_judged_healthy(view_of("n1"), other) != unhealthy


def test_status_prefers_the_reporter_to_a_relayed_problem() -> None:
    queried = view_of("n1", problems=[problem("not-ready", reporter="n2", unhealthy=True)])
    assert is_judged_healthy(queried, view_of("n2"))
    assert not is_judged_healthy(queried)


def test_status_ignores_other_node_at_member_address(stub: StubFactory) -> None:
    queried = view_of("n1")
    url = stub(200, msgspec.json.encode(view_of("n2"))).url
    for member in queried["members"]:
        member["url"] = url
    views, errors = status_command.fetch_member_views(queried, url)
    assert views["n3"] is None and [*errors] == ["n3"]
    assert str(errors["n3"]) == f"{url}: the address belongs to another node"


@pytest.mark.parametrize(
    ("warning", "error", "peer_problem", "excused"),
    [
        ("n1 reload", http_client.TlsHandshakeError, None, True),
        ("n2 authentication", PermissionError, None, True),
        ("n3 authentication", PermissionError, None, False),
        ("n2 expiration", http_client.TlsHandshakeError, None, False),
        ("n2 reload", http_client.UnavailableError, None, False),
        ("n2 reload", PermissionError, problem("not-ready", reporter="n2", unhealthy=True), False),
    ],
)
def test_warning_excuses_only_ready_member_with_other_credentials(
    warning: str, error: Any, peer_problem: Any, excused: bool
) -> None:
    warnings = [{"node": warning[:2], "kind": warning[3:]}]
    queried = view_of("n1", warnings=warnings, problems=[peer_problem] if peer_problem else [])
    assert is_healthy(problems_of(queried, {"n2": None}, {"n2": error("")})) == excused


def test_status_shows_zones_releases_leaving_nodes_and_remote_groups(
    capsys: pytest.CaptureFixture[str],
) -> None:
    placement = ["n2 n3", "n3"]
    queried = view_of("n1", placement, leaving="n3")
    queried["members"][2]["zone"] = "east"
    other = view_of("n2", placement, groups=[replica(0, "n2 n3", entries=1234)])
    print_status(queried, {"n1": queried, "n2": other, "n3": None}, [])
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
    assert progress_notes(view_of("n1", move=MOVE | move)) == [messages]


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
    assert progress_notes(view) == [note]
    assert is_changing(dict.fromkeys(("n1", "n2", "n3"), view)) == due


@pytest.mark.parametrize("change", [{"move": MOVE}, {"leaving": "n3"}, {"members": "n1 n2 n3 n4"}])
def test_status_wait_continues_while_any_node_reports_a_change(change: dict[str, Any]) -> None:
    nodes = {name: view_of(name) for name in ("n1", "n2", "n3")}
    assert not is_changing(nodes)
    nodes["n2"] = view_of("n2", **change)
    assert is_changing(nodes) and is_judged_healthy(*nodes.values())


def test_status_shows_a_slow_node_as_healthy(capsys: pytest.CaptureFixture[str]) -> None:
    views = {name: view_of(name, ["n1 n2 n3"]) for name in ("n1", "n2", "n3")}
    views["n1"]["members"][1]["slow"] = True
    print_status(views["n1"], views, [])
    assert capsys.readouterr().out.count("slow") == 1
    assert is_judged_healthy(*views.values())


def test_status_reports_a_full_node_as_full(capsys: pytest.CaptureFixture[str]) -> None:
    groups = [replica(group, "n1 n2", bytes=245) for group in range(4)]
    views = {
        name: view_of(name, ["n1 n2"] * 4, "n1 n2", groups=groups, capacity_bytes=capacity)
        for name, capacity in (("n1", 4000), ("n2", 1000))
    }
    for group in views["n1"]["memory"]["groups"]:
        group.update(bytes=245, pinned_bytes=10, limit_bytes=950)
    print_status(views["n1"], views, [])
    output = capsys.readouterr().out
    assert "Fullest node: n2, at 98.0% of its 1000 B capacity (40 B cannot be evicted)." in output
    assert output.count("%") == 1


def test_status_shows_data_capacity_and_limit(capsys: pytest.CaptureFixture[str]) -> None:
    groups = [replica(0, "n1", bytes=1500 * 2**20)]
    view = view_of("n1", ["n1"], "n1", groups=groups, capacity_bytes=1600 * 2**20)
    view["memory"] |= {"resident_bytes": 1950 * 2**20, "resident_bound_bytes": 2**31}
    print_status(view, {"n1": view}, [])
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
    print_status(queried, views, [])
    output = capsys.readouterr().out
    assert "\N{HORIZONTAL ELLIPSIS}" not in output and output.count("123,456") == 4
    assert columns or queried["members"][0]["http"] in output


def test_status_shows_the_worst_memory_report(capsys: pytest.CaptureFixture[str]) -> None:
    view = view_of("n1", ["n1"], members="n1", groups=[replica(0, "n1")])
    other = view_of("n2", ["n1"])
    other["memory"]["alarm"] = "Group 0 is nearly full."
    other["memory"]["groups"][0]["recent_evictions"] = 2
    print_status(view, {"n1": view, "n2": other}, [])
    assert "Last minute: 2 keys evicted, 0 writes rejected" in capsys.readouterr().out


@pytest.mark.parametrize(("unhealthy_polls", "exit_code"), [(1, 0), (1_000, 1)])
def test_status_tolerates_leadership_transfer_but_not_lasting_failure(
    monkeypatch: pytest.MonkeyPatch, unhealthy_polls: int, exit_code: int
) -> None:
    ready = view_of("n1", ["n1"], members="n1", groups=[replica(0, "n1")])
    transferring = ready | {"problems": [problem("not-ready", "n1", unhealthy=True)]}
    responses = iter([transferring] * unhealthy_polls)
    monkeypatch.setattr(http_client, "fetch_cluster_status", lambda _: ("", next(responses, ready)))
    with pytest.raises(typer.Exit) as exited:
        status_command.status(as_json=True)
    assert exited.value.exit_code == exit_code


def test_status_ignores_memory_report_that_lacks_a_group(
    capsys: pytest.CaptureFixture[str],
) -> None:
    view = view_of("n1", ["n1", "n1"], members="n1", groups=[replica(0, "n1"), replica(1, "n1")])
    other = view_of("n2", ["n1"])
    other["memory"]["groups"][0]["rejected_writes"] = 987
    print_status(view, {"n1": view, "n2": other}, [])
    assert "987" not in capsys.readouterr().out


def older_view(**overrides: Any) -> dict[str, Any]:
    """Return the view of a release that has no list of problems."""
    view = view_of("n2", ["n2"], groups=[replica(0, "n2")]) | overrides
    del view["problems"]
    return view


@pytest.mark.parametrize(
    "fault",
    [
        {"ready": False},
        {"under_replicated": [0]},
        {"conflict": "a"},
        {"lost_group_reason": "a"},
        {"rebalance_blocked_reason": "a"},
        {"differing_releases": ["a", "b"]},
        {"memory": {"alarm": "a"}},
        {"groups": [replica(0, "n2", disk_writable=False)]},
        {"groups": [replica(0, "n2", state_conflict=True)]},
        {"members": [{"degraded": DISK_UNRESPONSIVE}]},
        {"members": [{"degraded": BROKEN_LINK}]},
    ],
)
def test_status_keeps_its_guards_for_an_older_member(fault: dict[str, Any]) -> None:
    assert not is_judged_healthy(view_of("n1"), older_view(**fault))
    lacking = {name: value for name, value in older_view().items() if name not in fault}
    assert not is_judged_healthy(view_of("n1"), lacking)


def test_status_accepts_a_healthy_older_member_and_shows_its_warnings() -> None:
    warning = {"node": "n2", "kind": "expiration", "message": "it expires"}
    view = older_view(members=[{"degraded": STARVED}], warnings=[warning])
    problems = problems_of(view, {"n2": view}, {})
    assert is_healthy(problems)
    assert [each["message"] for each in problems] == ["n2: it expires"]


@pytest.mark.parametrize("field", sorted(view_of("n1").keys() - {"cluster", "node", "members"}))
@pytest.mark.parametrize("as_json", [True, False])
def test_status_survives_a_missing_field(
    field: str, as_json: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    view = view_of("n1", ["n1"], members="n1", groups=[replica(0, "n1")])
    del view[field]
    monkeypatch.setattr(http_client, "fetch_cluster_status", lambda _: ("", view))
    with pytest.raises(typer.Exit):
        status_command.status(as_json=as_json, wait_s=0.001)


def test_status_wait_ends_once_a_rollback_is_safe() -> None:
    views = {"n1": view_of("n1", differing_releases=["a", "b"])}
    assert awaits_rollback(views, [problem("releases-differ", unhealthy=True)])
    assert not awaits_rollback(views, [problem("disk-full", unhealthy=True, unsafe_to_stop=True)])
