"""Tests of wrong credentials, and of the rotation procedures in docs/operate/."""

import contextlib
import json
import socketserver
import ssl
import threading
import time
import traceback
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cachetools import LRUCache

from raftcache import Changed, Client, Forbidden, InvalidRequest, Resync
from raftcache.testing.cluster import Cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools.ca import CaDirectory
from tests.support.processes.secure import PASSWORD
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


@pytest.mark.parametrize(
    ("urls", "options"),
    [
        ("http://a", {"tls": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}),
        ("http://a", {"ca_file": "ca.crt"}),
        ("http://a", {"cert_file": "app.crt"}),
        ("https://a,http://b", {}),
        ("https://a,b", {}),
    ],
)
def test_plaintext_url_cannot_be_combined_with_tls(urls: str, options: Any) -> None:
    with pytest.raises(ValueError, match="plaintext"):
        Client(urls, **options)


@pytest.mark.integration
def test_configuration_error_is_named_and_is_not_an_outage(
    shared: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    url = shared.node(1).http_url
    foreign = CaDirectory(tmp_path)
    foreign.init()
    cert, key = foreign.issue("app", node=False)
    with monkeypatch.context() as patch:
        patch.setattr("raftcache.tools.ca.time", SimpleNamespace(time=lambda: time.time() - 1e6))
        expired = shared._local.certs.issue("expired", node=False, days=1)
    shared.client().command("ACL", "SETUSER", "nobody", "on", f">{PASSWORD}")
    clients = {
        "password is invalid": Client(url, password=f"{PASSWORD}!"),
        "permission": Client(url, user="nobody"),
        "not signed by a trusted CA": Client(url, ca_file=foreign.ca),
        "does not trust": Client(url, cert_file=cert, key_file=key),
        "has expired": Client(url, cert_file=expired[0], key_file=expired[1]),
        "not valid for the name": Client(url.replace("127.0.0.1", "127.1")),
        "requires TLS": Client(url.replace("https", "http")),
    }
    monkeypatch.delenv("RAFTCACHE_TLS_CERT_FILE")
    clients["requires a certificate"] = Client(url)
    for cause, client in clients.items():
        for method, value in (client.set, "v"), (client.get_or_compute, bytes):
            with pytest.raises((Forbidden, InvalidRequest), match=cause) as caught:
                method("misconfigured", value)
            assert PASSWORD not in repr(client) + "".join(traceback.format_exception(caught.value))
    assert "unavailable" not in caplog.text


@pytest.mark.integration
def test_lock_watch_and_near_cache_survive_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted = tmp_path / "accepted"
    own = tmp_path / "own"
    old_password = f"{PASSWORD}-1\n".encode()
    new_password = f"{PASSWORD}-2\n".encode()
    accepted.write_bytes(old_password)
    own.write_bytes(old_password)
    monkeypatch.setenv("RAFTCACHE_PASSWORD_FILE", str(own))
    settings = {
        "password_file": str(accepted),
        "tls_auth_clients": "yes",
        "reload_interval": "100ms",
        "near_cache_prefixes": "near:",
        "near_cache_lease": "500ms",
        "groups": 1,
    }
    environment = {"RAFTCACHE_PASSWORD_FILE": str(accepted)}
    spec = ClusterSpec(
        nodes=1, port=0, memory=True, tls=True, settings=settings, environment=environment
    )
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        for name, value in cluster.tls_environment.items():
            monkeypatch.setenv(name, value)
        node = cluster.nodes[0]
        certs = cluster.certs
        new = CaDirectory(tmp_path / "new")
        assert certs is not None
        new.init()
        trust = {certs.ca: new.ca.read_bytes(), certs.crl: new.crl.read_bytes()}

        def issue(authority: CaDirectory, name: str) -> dict[Path, bytes]:
            files = authority.issue(f"next-{name}", node=name == "node")
            return dict(zip(certs.files(name), map(Path.read_bytes, files), strict=True))

        steps = [
            {accepted: old_password + new_password},
            {own: new_password, accepted: new_password},
            issue(certs, "node"),
            {file: file.read_bytes() + content for file, content in trust.items()},
            issue(new, "client") | issue(new, "node"),
            trust,
        ]
        client = Client(node.url, near=LRUCache(9), timeout=WAIT_TIMEOUT_S)
        near: Any = client._keys.near
        with client, client.lock("l", ttl=4) as lock, client.watch("near:k") as events:
            assert next(events) == Resync()
            for number, step in enumerate(steps):
                reloads = node.log.read_text().count("file reloaded")
                for file, content in step.items():
                    file.write_bytes(content)
                wait_until(
                    lambda seen=reloads: node.log.read_text().count("file reloaded") > seen,
                    "the reload",
                )
                version = client.set("near:k", str(number))
                assert client.get("near:k") == b"%d" % number
                assert next(events) == Changed("near:k", version)
                wait_until(lambda: client.get("near:k") and near.get(b"near:k"), "a copy")
                with client.watch("other") as on_new_connection:
                    next(on_new_connection)
                assert lock.held


@pytest.mark.integration
def test_unix_socket_does_not_lead_tls_client_to_plaintext_members(tmp_path: Path) -> None:
    (authority := CaDirectory(tmp_path)).init()
    members = [{"url": url, "self": False} for url in ("http://a", "https://b")]
    body = json.dumps({"cluster_id": "c", "members": members}).encode()

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            while self.request.recv(4096):
                head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body)
                self.request.sendall(head + body)

    with contextlib.chdir(tmp_path), socketserver.UnixStreamServer("s", Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        with Client("unix:s", ca_file=authority.ca) as client:
            client.get_json("/v1/cluster")
            assert [node.url for node in client._keys.dispatcher.nodes] == ["unix:s", "https://b"]


def test_key_file_is_never_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (authority := CaDirectory(tmp_path)).init()
    cert, key = authority.issue("app", node=False)
    monkeypatch.setenv("RAFTCACHE_TLS_CERT_FILE", str(cert))
    monkeypatch.setenv("RAFTCACHE_TLS_KEY_FILE", str(tmp_path / "missing"))
    Client("https://a", key_file=key)
    monkeypatch.delenv("RAFTCACHE_TLS_CERT_FILE")
    with pytest.raises(ValueError, match="requires cert_file"):
        Client("https://a", key_file=key)
