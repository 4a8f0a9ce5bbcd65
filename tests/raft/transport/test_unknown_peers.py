"""Tests for connections with new nodes, changed addresses, and different lists or releases."""

import asyncio
from typing import Any

import pytest

from raftcache.raft.member_list import MemberEntry, MemberList, NodeProfile
from raftcache.raft.transport.addresses import GUEST_TTL_S
from raftcache.raft.transport.handshake import BOOTSTRAP_HOLD_OFF_S
from raftcache.raft.transport.identity import MembershipState
from raftcache.raft.transport.peers import Peers
from raftcache.runtime import cluster_version
from tests.support.logs import logs, reasons
from tests.support.raft.peers import PORT, Net, connect_authenticated

__all__ = ["logs"]

NEXT_VERSION = cluster_version.CLUSTER_VERSION + 1


def make_member_list(
    names: str, revision: int = 1, version: int = cluster_version.CLUSTER_VERSION
) -> MemberList:
    members = (MemberEntry(NodeProfile(name, f"{name}:{PORT}", f"{name}:80")) for name in names)
    return MemberList(revision, (*members,), 3, version)


def start(net: Net, name: str, members: MemberList | None = None, **overrides: Any) -> Peers:
    """Start a node that advertises its address. ``members`` is its stored list, if any."""
    state = None if members is None else MembershipState("id", member_list=members)
    return net.start(name, state, **{"address": (name, PORT), **overrides})


def start_cluster(seeds: str, members: str) -> Net:
    """Start a cluster of ``members`` whose settings list ``seeds``."""
    net = Net(seeds)
    for name in members:
        start(net, name, make_member_list(members))
    net.run(1.0)
    return net


def connected_to(net: Net, name: str) -> str:
    return "".join(sorted(net.peers[name].connected_nodes))


# -- guests


@pytest.mark.parametrize("new", ["a", "c", "z"])
def test_new_node_connects_to_all_members(new: str) -> None:
    """The node is configured only with b and learns the other members from the list.

    It sends dial-back requests to the members with smaller IDs.
    """
    net = start_cluster("b", "bde")
    guest = start(net, new, bootstrap_digest="different digest")
    net.run(1.0)
    assert connected_to(net, new) == "bde"
    assert (guest.membership.cluster_id, guest.membership.member_list) == (
        "id",
        make_member_list("bde"),
    )
    assert all(net.events[name].changes(new) == ["up"] for name in "bde")
    assert new not in net.peers["b"].other_members, "only the controller adds members"


def test_new_node_connects_while_most_members_are_down() -> None:
    net = Net("abc")
    start(net, "a", make_member_list("abc"))
    start(net, "d")
    net.run(1.0)
    assert connected_to(net, "d") == "a"


def test_disconnected_guest_expires_but_member_does_not() -> None:
    net = start_cluster("ab", "ab")
    start(net, "g")
    net.run(2 * GUEST_TTL_S)
    assert connected_to(net, "a") == "bg"
    for name in "bg":
        net.runtimes[name].process.crash()
    net.run(GUEST_TTL_S + 2.0)
    assert [*net.peers["a"].incarnations] == ["b"]
    start(net, "g", seeds={})  # listens but does not dial
    net.run(2.0)
    assert connected_to(net, "g") == ""


def test_only_newer_member_list_propagates() -> None:
    net = start_cluster("abc", "abc")
    net.network.partition(["a", "c"])
    start(net, "d", seeds={})
    net.peers["a"].join_cluster("id", make_member_list("abcd", 3))
    net.run(1.0)
    net.peers["b"].join_cluster("id", make_member_list("ab", 2))
    net.run(0.1)
    assert all(
        net.peers[name].membership.member_list == make_member_list("abcd", 3) for name in "abc"
    )


def test_member_with_stale_list_connects_to_new_members() -> None:
    """All the members that it knows have been removed."""
    net = Net("ab")
    start(net, "a", make_member_list("ab"))
    start(net, "c", make_member_list("ac", 5))
    net.run(1.0)
    assert connected_to(net, "a") == "c" and net.peers["a"].other_members == ("c",)


@pytest.mark.parametrize("explicit", [True, False])
def test_explicit_address_overrides_configured_address(explicit: bool) -> None:
    """An address taken from ``members`` does not, because nodes may use different routes."""
    net = start_cluster("ab", "ab")
    net.runtimes["b"].process.crash()
    net.start("b", net.peers["b"].membership.state, host="new", explicit_address=explicit)
    net.run(2.0)
    assert net.peers["a"].connected("b") is explicit


@pytest.mark.parametrize("stranger", ["other ID", "other name", "silent"])
def test_moved_members_connect_despite_strangers_at_old_addresses(
    stranger: str, logs: list[dict[str, Any]]
) -> None:
    net = Net("ab")
    for name in "ab":
        if stranger == "silent":
            net.network.listen(net.runtime(f"old-{name}").process, "", PORT, asyncio.Protocol)
        else:
            cluster = "cluster" if stranger == "other ID" else "other"
            net.start(name, MembershipState("other"), host=f"old-{name}", seeds={}, cluster=cluster)
    old = (NodeProfile(x, f"old-{x}:{PORT}", f"old-{x}:80", explicit_address=True) for x in "ab")
    members = MemberList(1, (*map(MemberEntry, old),))
    for name in "ab":
        start(net, name, members, explicit_address=True)
        net.run(10.0)
    assert connected_to(net, "a") == "b"
    assert sum(line["event"] == "peer unreachable" for line in logs) == 1


@pytest.mark.parametrize("configured", ["c", "old-c", "an alias of old-c"])
def test_other_cluster_is_claimed_only_at_the_configured_address(
    configured: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = Net("abc")
    connect = net.network.connect
    monkeypatch.setattr(
        net.network, "connect", lambda own, host, *rest: connect(own, host.split()[-1], *rest)
    )
    twin = net.start("c", MembershipState("other"), host="old-c", seeds={}, address=("old-c", PORT))
    old = (NodeProfile(x, f"old-{x}:{PORT}", f"old-{x}:80", explicit_address=True) for x in "abc")
    members = MemberList(1, (*map(MemberEntry, old),))
    for name in "ab":
        start(net, name, members, explicit_address=True, seeds={"c": (configured, PORT)})
    for _ in range(10):
        net.run(1.0)
        assert twin.handshake.conflicts.claimed_by_majority == (configured != "c")


@pytest.mark.parametrize(("new", "joins"), [("a", False), ("z", False), ("x1", True)])
def test_peer_allowed_names_restricts_connections(new: str, joins: bool) -> None:
    net = Net("bc")
    for name in "bc":
        start(net, name, make_member_list("bc"), allowed_names=("x*",))
    guest = start(net, new)
    net.run(1.0)
    assert connected_to(net, "b") == "c" + new * joins
    assert bool(guest.membership.cluster_id) is joins


# -- members without data


@pytest.mark.parametrize("up", ["b", "bc", "bcf"])
def test_empty_member_rejoins_while_most_members_are_down(up: str) -> None:
    net = start_cluster("abc", "abcdef")
    for name in {*"abcdef"} - {*up}:
        net.runtimes[name].process.crash()
    empty = start(net, "a")
    net.run(4.0)
    assert empty.membership.cluster_id == "id" and connected_to(net, "a") == up
    assert not empty.may_bootstrap, "the list may be out of date"


@pytest.mark.parametrize(("up", "joins"), [("b", False), ("bc", True)])
def test_empty_member_at_new_address_needs_two_members(up: str, joins: bool) -> None:
    net = Net("abc")
    for name in up:
        start(net, name, make_member_list("abcdef"))
    empty = start(net, "a", host="elsewhere")
    net.run(4.0)
    assert bool(empty.membership.cluster_id) is joins


def test_empty_members_with_new_addresses_rejoin_last_member() -> None:
    net = Net("a")
    start(net, "a", make_member_list("abc"))
    for name in "bc":
        host = f"new-{name}"
        start(net, name, host=host, address=(host, PORT), explicit_address=True)
    net.run(4.0)
    assert connected_to(net, "a") == "bc"


def test_empty_member_needs_majority_if_members_disagree() -> None:
    net = Net("abc")
    start(net, "b", make_member_list("abcde"))
    net.start("c", MembershipState("other", member_list=make_member_list("abcde")))
    empty = start(net, "a")
    net.run(4.0)
    assert not empty.membership.cluster_id and connected_to(net, "a") == ""


def test_removed_initial_members_are_dialed_by_cluster() -> None:
    net = start_cluster("ab", "cd")
    net.run(2 * GUEST_TTL_S)
    empty = [start(net, name) for name in "ab"]
    net.run(1.0)
    assert all(
        each.membership.cluster_id == "id" and each.other_members == ("c", "d") for each in empty
    )


def test_unconfirmed_contact_blocks_bootstrap_while_repeated() -> None:
    net = Net("ab")
    empty = start(net, "a", address=("elsewhere", PORT))
    start(net, "x", make_member_list("axy"))
    net.run(1.0)
    assert empty.handshake.contacted_by == "id" and not empty.membership.cluster_id
    net.runtimes["x"].process.crash()
    net.run(BOOTSTRAP_HOLD_OFF_S + 0.1)
    assert not empty.handshake.contacted_by


@pytest.mark.parametrize("fixed", [(), ("a", "b", "c")])
def test_fixed_membership_must_match(fixed: tuple[str, ...], logs: list[dict[str, Any]]) -> None:
    net = Net("ab")
    start(net, "a", make_member_list("a"), fixed_members=("a", "b"))
    other = start(net, "b", fixed_members=fixed)
    net.run(1.0)
    assert connected_to(net, "a") == "" and not other.membership.cluster_id
    assert "fixed_membership is" in reasons(logs)


@pytest.mark.parametrize("with_data", [True, False])
def test_nodes_with_different_colocate_prefixes_do_not_connect(
    with_data: bool, logs: list[dict[str, Any]]
) -> None:
    net = Net("a")
    start(net, "a", make_member_list("a"), colocate_prefixes=("rq:",))
    start(net, "b", make_member_list("a") if with_data else None)
    net.run(1.0)
    assert connected_to(
        net, "a"
    ) == "" and "colocate_prefixes is [] on the peer and ['rq:'] on this node" in reasons(logs)
    assert {*net.events["b"].mismatches} == (set() if with_data else {("rq:",)})


# -- releases


@pytest.mark.parametrize(
    ("supported", "accepted"),
    [
        ((cluster_version.CLUSTER_VERSION, NEXT_VERSION), True),
        ((NEXT_VERSION, NEXT_VERSION + 1), False),
        ((0, cluster_version.CLUSTER_VERSION - 1), False),
    ],
)
def test_peer_must_support_cluster_version(
    supported: tuple[int, int], accepted: bool, logs: list[dict[str, Any]]
) -> None:
    net = Net("ab")
    start(net, "b", make_member_list("ab"))
    peer = connect_authenticated(
        net, "a", cluster_id="id", cluster_versions=supported, release="9.8.7"
    )
    assert peer.closed is not accepted and not net.events["b"].mismatches
    needed = cluster_version.RELEASES[cluster_version.CLUSTER_VERSION]
    assert (
        f"a runs release 9.8, but this cluster requires {needed}" in reasons(logs)
    ) is not accepted


@pytest.mark.parametrize("cluster_id", ["id", "another"])
def test_node_detects_unsupported_cluster_version(cluster_id: str) -> None:
    """The version of a different cluster is ignored."""
    net = Net("ab")
    node = start(net, "b", make_member_list("ab"))
    fields = {
        "member_list": make_member_list("ab", 2, NEXT_VERSION),
        "cluster_versions": (NEXT_VERSION, NEXT_VERSION),
        "required_releases": "9.8 or 9.9",
    }
    peer = connect_authenticated(net, "a", cluster_id=cluster_id, **fields)
    assert peer.closed and node.membership.member_list == make_member_list("ab")
    reasons_reported = [str(reason).partition(", ")[2] for reason in net.events["b"].mismatches]
    assert reasons_reported == (
        ["but this cluster requires 9.8 or 9.9. Install that on b"] if cluster_id == "id" else []
    )


@pytest.mark.parametrize("supported", [(6, 6), (NEXT_VERSION - 2, NEXT_VERSION - 1)])
def test_cluster_of_version_6_admits_only_current_builds(supported, logs):
    net = Net("ab")
    members = make_member_list("ab", version=6)
    start(net, "b", members)
    peer = connect_authenticated(
        net, "a", cluster_id="id", member_list=members, cluster_versions=supported
    )
    is_old = supported == (6, 6)
    assert peer.closed is is_old and not net.events["b"].mismatches
    assert ("a runs a build with cluster version 6" in reasons(logs)) is is_old
