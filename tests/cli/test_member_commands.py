"""Tests of ``remove-node`` and ``force-recovery`` against scripted nodes.

``tests/docs`` runs both commands against real nodes.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from raftcache.cli import build, force_recovery, remove_node
from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_UNAVAILABLE, EXIT_UNKNOWN
from tests.support.cli.cluster_views import MOVE, replica, view_of

FOUR = "n1 n2 n3 n4"
PLACEMENT = ["n1 n2 n3", "n2 n3 n4", "n4 n1 n2", "n1 n3 n4"]
DONE = "n2 was removed from the cluster and can now be stopped."

ScriptedResponse = dict[str, Any] | tuple[int, Any] | None
"""A scripted response: a cluster status, a (status, body) pair, or None if unreachable."""
ACCEPTED = 202, {"bytes_to_evict": 0}


class FakeNodes:
    """Fake nodes that return scripted responses in order and then repeat the last one."""

    def __init__(self) -> None:
        self.responses: dict[str, list[ScriptedResponse]] = {}
        self.changes: list[str] = []
        """All requests other than ``GET``."""

    def execute(
        self, url: str, method: str, path: str, *_: object, **__: object
    ) -> http_client.HttpResponse:
        node = url.removeprefix("http://").removesuffix(":1")
        responses = self.responses.get(node, [None])
        response = responses.pop(0) if responses[1:] else responses[0]
        if response is None:
            raise http_client.UnavailableError(f"{url}: connection refused")
        if method != "GET":
            self.changes.append(f"{node} {method} {path}")
        status, body = (200, response) if isinstance(response, dict) else response
        return http_client.HttpResponse(url, status, {}, json.dumps(body).encode())

    def run(self, line: str, typed: str = "", **responses: list[ScriptedResponse]) -> Result:
        self.responses = responses
        return CliRunner().invoke(build(None), line.split(), input=typed)


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> FakeNodes:
    fake = FakeNodes()
    monkeypatch.setattr(http_client, "request_node", fake.execute)
    monkeypatch.setattr(remove_node, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(force_recovery, "POLL_INTERVAL_S", 0)
    return fake


def four_node_view(node: str, **overrides: Any) -> dict[str, Any]:
    return view_of(node, PLACEMENT, FOUR, **overrides)


def test_remove_node_follows_progress_on_another_node_after_failure(nodes: FakeNodes) -> None:
    blocked = four_node_view("n1", leaving="n2", rebalance_blocked_reason="group 1 has no leader")
    result = nodes.run(
        "remove-node n2 --wait 60 --url n2:1",
        n2=[
            four_node_view("n2"),
            (202, {"bytes_to_evict": 58 * 2**20}),
            four_node_view("n2", move=MOVE),
            four_node_view("n2", move=MOVE),
            None,
        ],
        n1=[blocked, blocked, view_of("n1", members="n1 n3 n4")],
    )
    assert result.exit_code == 0
    assert result.stdout.splitlines() == [
        "n2 hosts 3 groups; moving them to n1, n3 and n4.",
        "About 58.0 MB will be evicted. Protected keys are kept.",
        "group 2 to n4 [######----------] 61 of 170 MB, 2 queued, about 9 s",
        "rebalancing blocked: group 1 has no leader",
        DONE,
    ]
    assert nodes.changes == ["n2 DELETE /v1/cluster/members/n2?allow_under_replication=false"]


def test_url_option_accepts_a_comma_separated_list(nodes: FakeNodes) -> None:
    result = nodes.run("remove-node n2 --url n9:1,n1:1", n1=[four_node_view("n1"), ACCEPTED])
    assert result.exit_code == 0 and "No keys will be evicted." in result.stdout


def test_remove_node_ignores_membership_of_unready_node(nodes: FakeNodes) -> None:
    blank = view_of("n1", ready=False)
    result = nodes.run(
        "remove-node n4 --wait 0.05 --url n1:1",
        n1=[four_node_view("n1"), ACCEPTED, blank],
        n3=[four_node_view("n3")],
    )
    assert result.exit_code == EXIT_UNKNOWN
    assert "do not stop n4 yet" in result.stderr and "can now be stopped" not in result.stdout


@pytest.mark.parametrize(
    "second_response", [ACCEPTED, (409, {"detail": "unknown node n2; the members are"})]
)
@pytest.mark.parametrize("status", [500, 502, 504])
def test_remove_node_retries_unknown_outcome(
    nodes: FakeNodes, status: int, second_response: ScriptedResponse
) -> None:
    result = nodes.run(
        "remove-node n2 --wait 60 --url n1:1",
        n1=[four_node_view("n1"), (status, {"detail": "failed"})],
        n3=[second_response, view_of("n3", members="n1 n3 n4")],
    )
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (0, DONE)


def test_remove_node_rejection_of_retry_keeps_outcome_unknown(nodes: FakeNodes) -> None:
    result = nodes.run(
        "remove-node n2 --url n1:1",
        n1=[four_node_view("n1"), (504, {"detail": "failed"})],
        n3=[(409, {"detail": "group 0 has no leader"})],
    )
    assert result.exit_code == EXIT_UNKNOWN
    assert "may have started the removal" in result.stderr and "no leader" in result.stderr


def test_remove_node_rejection_exits_1(nodes: FakeNodes) -> None:
    reason = "unknown node n9; the members are n1, n2 and n3"
    responses: list[ScriptedResponse] = [view_of("n1"), (409, {"detail": reason})]
    result = nodes.run("remove-node n9 --url n1:1", n1=responses)
    assert (result.exit_code, result.output) == (1, f"raftcache remove-node: {reason}\n")


def test_remove_node_ignore_missing_skips_non_members(nodes: FakeNodes) -> None:
    assert (
        nodes.run("remove-node n9 --ignore-missing --url n1:1", n1=[four_node_view("n1")]).exit_code
        == 0
    )
    assert not nodes.changes
    result = nodes.run(
        "remove-node n9 n2 --ignore-missing --url n1:1", n1=[four_node_view("n1"), ACCEPTED]
    )
    assert result.exit_code == 0
    assert [each.partition("?")[0] for each in nodes.changes] == [
        "n1 DELETE /v1/cluster/members/n2"
    ]


def survivors() -> Callable[[str], dict[str, Any]]:
    """Return views in which n1 and n2 are lost. In group 0, a deposed leader has the longer log."""
    placement = ["n1 n2 n3 n4", "n3 n4 n1", "n1 n2"]
    groups = {
        "n3": [
            replica(0, placement[0], last_term=4, last_index=90),
            replica(1, placement[1], role="leader"),
        ],
        "n4": [
            replica(0, placement[0], last_term=5, last_index=80, applied_index=80, entries=1200),
            replica(1, placement[1]),
        ],
    }
    return lambda node: view_of(
        node, placement, FOUR, groups=groups[node], recovery_tokens=["0.a", "2.b"]
    )


def test_force_recovery_uses_most_up_to_date_replica(nodes: FakeNodes) -> None:
    view = survivors()
    too_early = (409, {"detail": "group 0 has lost its majority"})
    result = nodes.run(
        "force-recovery n3:1 --without n1,n2",
        "y\n",
        n3=[view("n3"), (200, {"groups": [2]}), too_early, ACCEPTED],
        n4=[view("n4"), (200, {"groups": [0]})],
    )
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[:2] == [
        "group 0 will be recovered from the replica on n4 (1,200 keys); writes stored only on n1"
        " and n2 will be lost",
        "group 2 has no surviving replica and will start empty on n3",
    ]
    assert nodes.changes == [
        "n4 POST /v1/cluster/force-recovery?without=n1%2Cn2&tokens=0.a",
        "n3 POST /v1/cluster/force-recovery?without=n1%2Cn2&tokens=2.b",
        *["n3 DELETE /v1/cluster/members/n1,n2?allow_under_replication=true"] * 2,
    ]


@pytest.mark.parametrize(
    ("without", "code", "message"),
    [
        ("n1,n2", 1, "Continue? [y/N]"),
        ("n1", 3, "n2 is unreachable; start it, or add it to --without"),
        ("n1,n2,n4", 1, "n4 is still running; stop it, or omit it from --without"),
        ("n9", 1, "unknown node n9 (members: n1, n2, n3 and n4)"),
    ],
)
def test_force_recovery_changes_nothing_unless_safe_and_confirmed(
    nodes: FakeNodes, without: str, code: int, message: str
) -> None:
    view = survivors()
    line = f"force-recovery n3:1 --without {without}"
    result = nodes.run(line, "n\n", n3=[view("n3")], n4=[view("n4")])
    assert (result.exit_code, nodes.changes) == (code, [])
    assert message in result.stderr


def restarted(node: str, **overrides: Any) -> dict[str, Any]:
    groups = [replica(0, "n1 n2 n3", **overrides)]
    return view_of(node, ["n1 n2 n3"], groups=groups, recovery_tokens=["0.a"])


def test_force_recovery_reports_unapplied_entries() -> None:
    restarted = replica(0, "n1 n2 n3", last_index=45, applied_index=1)
    text = str(force_recovery.GroupRecovery(0, "n1", restarted, ["n2"], "0.a"))
    assert "(0 keys applied; unapplied log entries: 44)" in text


def test_force_recovery_skips_group_that_other_nodes_lead(nodes: FakeNodes) -> None:
    others = {"n2": [restarted("n2", role="leader")], "n3": [restarted("n3")]}
    result = nodes.run("force-recovery n1:1 --yes", "", n1=[restarted("n1")], **others)
    assert (result.exit_code, nodes.changes) == (1, [])


def test_force_recovery_requires_tokens_if_majority_is_unreachable(nodes: FakeNodes) -> None:
    result = nodes.run("force-recovery n1:1 --yes", n1=[restarted("n1")])
    assert (result.exit_code, nodes.changes) == (1, []) and "--tokens 0.a" in result.stderr
    result = nodes.run("force-recovery n1:1 --yes --tokens 0.a", n1=[(200, {"groups": [0]})])
    assert (result.exit_code, nodes.changes) == (
        0,
        ["n1 POST /v1/cluster/force-recovery?tokens=0.a"],
    )


def test_force_recovery_skips_empty_replica_if_another_has_data(nodes: FakeNodes) -> None:
    """The node has restarted without data since an earlier run of the command succeeded."""
    n1 = [restarted("n1", recovering=True)]
    n2 = [restarted("n2", last_term=7)]
    result = nodes.run("force-recovery n1:1 --yes", n1=n1, n2=n2)
    assert (result.exit_code, nodes.changes) == (1, []) and "(n2)" in result.stderr


def test_force_recovery_reports_server_error_as_unknown_outcome(nodes: FakeNodes) -> None:
    result = nodes.run("force-recovery n1:1 --yes --tokens 0.a", n1=[(502, {})])
    assert result.exit_code == EXIT_UNKNOWN


def test_skip_entry_reports_server_error_as_unknown_outcome(nodes: FakeNodes) -> None:
    view = view_of("n1", stopped=[{"group": 0, "index": 7, "leader": True}])
    result = nodes.run("skip-entry --group 0 --index 7 --yes --url n1:1", n1=[view, (500, {})])
    assert result.exit_code == EXIT_UNAVAILABLE
    assert "the outcome is unknown" in result.stderr


def test_bootstrap_retries_after_server_error(nodes: FakeNodes) -> None:
    created = {"cluster_id": "c", "created": True}
    assert nodes.run("bootstrap --url n1:1", n1=[(502, {}), created]).exit_code == 0
