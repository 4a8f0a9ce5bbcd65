"""A cluster returns after all of its addresses change, given correct settings."""

from typing import Any

import pytest

from raftcache.config import Member, Settings
from raftcache.config.types import split_addresses
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow


def restart_at(
    stage: Stage, hosts: dict[str, str], seeds: list[str], *, explicit: bool, old: str = "refuses"
) -> None:
    """Restart each node at its address in ``hosts``. All other addresses lead to ``old``."""
    cluster = stage.cluster
    network = stage.cluster.network
    machines = {host: name for name, host in hosts.items()}
    texts = {name: f"{x}:7000/{x}:8000/{x}:6379/{x}:11211" for name, x in hosts.items()}
    members = tuple(Member(id=name, **split_addresses(texts[name])) for name in seeds)

    def settings(name: str) -> Settings:
        address = texts[name] if explicit or name not in seeds else None
        original = type(cluster).settings(cluster, name)
        return original.model_copy(update={"members": members, "address": address})

    def connect(process: Any, host: str, port: int, factory: Any) -> Any:
        return type(network).connect(network, process, machines.get(host, old), port, factory)

    def is_advertised() -> bool:
        expected = {name: (host, 6379) for name, host in hosts.items()}
        return all(
            node.topology.addresses("resp") == expected
            and len(node.peers.connected_nodes) == len(hosts) - 1
            and node.topology.listed[name].profile.peer == f"{hosts[name]}:7000"
            for name, node in cluster.nodes.items()
        )

    for name in hosts:
        cluster.crash(name, power=False)
        network.block(name, "drops")
    vars(cluster)["settings"] = settings
    vars(network)["connect"] = connect
    cluster.start_all()
    stage.until(lambda: stage.ready() and is_advertised(), 20.0)


@pytest.mark.parametrize(
    ("old", "explicit"),
    [("refuses", True), ("drops", True), ("drops", False), ("swapped", True), ("swapped", False)],
)
@pytest.mark.parametrize("wiped", [False, True])
def test_cluster_returns_at_new_addresses(old: str, explicit: bool, wiped: bool) -> None:
    stage = Stage(fixed_membership=old == "refuses")
    names = ["n1", "n2", "n3"]
    restart_at(stage, dict(zip(names, "abc", strict=True)), names, explicit=True)
    stage.set(b"k", b"v")
    stage.wait(0.5)
    if wiped:
        stage.cluster.wipe("n2")
    hosts = dict(zip(names, "bca" if old == "swapped" else "xyz", strict=True))
    restart_at(stage, hosts, names, explicit=explicit, old=old)
    assert stage.read(b"k", "n2").value == b"v"


@pytest.mark.parametrize("new", [("v", "w", "x", "y", "z"), ("n2", "n3", "n4", "n5", "n1")])
def test_voters_find_each_other_through_seed_outside_group_0(new: tuple[str, ...]) -> None:
    """Until they do, the controller cannot write their addresses to the membership list."""
    stage = Stage(size=5, replication=3)
    stage.set(b"k", b"v")
    seed = min({*stage.cluster.names} - {*stage.node().topology.placement[0]})
    hosts = dict(zip(stage.cluster.names, new, strict=True))
    restart_at(stage, hosts, [seed], explicit=False, old="drops")
    assert stage.read(b"k").value == b"v"
