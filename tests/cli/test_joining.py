"""Tests of which nodes can join a cluster, as specified in docs/concepts/security.md."""

import json
import socket
from pathlib import Path

import pytest

from raftcache.config import split_address
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, is_ready
from raftcache.tools import http_client
from raftcache.tools.backup.nodes import FailoverClient
from raftcache.tools.errors import BackupError
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration


def test_join_requires_secret_but_not_password(monkeypatch: pytest.MonkeyPatch) -> None:
    spec = ClusterSpec(
        nodes=1, groups=1, port=0, memory=True, settings={"password": "client password"}
    )
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "client password")
    with LocalCluster(spec) as cluster:
        cluster.bootstrap()
        intruder = cluster.add_node({"secret": "an incorrect secret"})
        joined = cluster.add_node({"password": "other password"})
        wait_until(lambda: is_ready(joined.url), "the node to join")
        assert http_client.request_node(cluster.urls[0], "PUT", "/v1/keys/k", b"v").status == 201
        wait_until(
            lambda: "peer connection rejected" in cluster.nodes[0].log.read_text(),
            "the peer to be rejected",
        )
        assert not is_ready(intruder.url)
        monkeypatch.setenv("RAFTCACHE_PASSWORD", "other password")
        assert http_client.request_node(joined.url, "GET", "/v1/keys/k").body == b"v"
        cluster.keep_directory = False


def test_join_is_rejected_by_single_node_with_password_and_no_secret() -> None:
    settings = {"password": "client password", "secret": None}
    with LocalCluster(
        ClusterSpec(nodes=1, groups=1, port=0, memory=True, settings=settings)
    ) as cluster:
        intruder = cluster.add_node({"password": None})
        wait_until(
            lambda: "peer connection rejected" in cluster.nodes[0].log.read_text(),
            "the peer to be rejected",
        )
        assert not is_ready(intruder.url)
        cluster.keep_directory = False


def test_audit_log_records_joins(tmp_path: Path) -> None:
    audit = tmp_path / "audit.log"
    spec = ClusterSpec(nodes=1, groups=1, port=0, memory=True, settings={"audit_log": str(audit)})
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        cluster.add_node({"audit_log": None})
        wait_until(lambda: '"join"' in audit.read_text(), "the join to be logged")
    lines = [json.loads(line) for line in audit.read_text().splitlines()]
    assert [(x["action"], x["user"], x["protocol"]) for x in lines] == [
        ("cluster|reset", "default", "http"),
        ("join", "n2", "peer"),
    ]


@pytest.mark.parametrize("users_file", [False, True])
def test_blank_node_names_the_bootstrap_command_in_client_errors(
    users_file: bool, tmp_path: Path
) -> None:
    settings = {"default_timeout": "0.2"}
    if users_file:
        (tmp_path / "users.acl").write_text("user default on nopass ~* &* +@all\n")
        settings["users_file"] = str(tmp_path / "users.acl")
    with LocalCluster(
        ClusterSpec(nodes=1, groups=1, port=0, memory=True, settings=settings)
    ) as cluster:
        (node,) = cluster.nodes
        wait_until(
            lambda: "raftcache bootstrap" in node.log.read_text(), "the bootstrap hint in the log"
        )
        for path in ("/readyz", "/v1/keys/k", "/v1/keys/k?consistency=stale"):
            response = http_client.request_node(node.url, "GET", path)
            assert response.status == 503 and "raftcache bootstrap" in response.detail
        for address, request in (
            (node.resp, b"GET k\r\n"),
            (node.resp, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n"),
            (node.resp, b"PUBLISH c m\r\n"),
            (node.memcached, b"get k\r\n"),
            (node.memcached, b"set k 0 0 1\r\nv\r\n"),
        ):
            with socket.create_connection(split_address(address), WAIT_TIMEOUT_S) as client:
                client.sendall(request)
                assert b"raftcache bootstrap" in client.recv(4096), request
        with (
            FailoverClient([node.url], 0) as nodes,
            pytest.raises(BackupError, match="raftcache bootstrap"),
        ):
            nodes.request("GET", "/v1/restore")
        cluster.keep_directory = False
