"""Tests that every claim in ``docs/concepts/security.md`` cites the test that verifies it.

Each sentence is followed by an HTML comment with a test name. A line that ends with a colon only
introduces what follows and needs no citation. Security tests that belong in no other file are also
here.
"""

import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.config.load import load
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.docs.pages import blocks, read
from tests.support.paths import ROOT
from tests.support.programs import program

PAGE: Final = read("docs/concepts/security.md")
PASSWORD: Final = "open sesame of the clients"
VALUE: Final = b"a value that nobody else has"

# -- documentation page


def test_security_page_cites_a_test_for_every_sentence() -> None:
    prose = re.sub(r"^```.*?^```$|^#.*?$|`[^`]*`", "", PAGE, flags=re.MULTILINE | re.DOTALL)
    *cited_passages, rest = re.split(r"<!-- test_\w+ -->", prose)
    for text in cited_passages:
        assert len(re.findall(r"[.!?](?=\s|$)", text)) == 1, (
            f"expected exactly one sentence before a test citation: {text}"
        )
    assert not re.search(r"[.!?](?=\s|$)", rest), f"sentence without a test citation: {rest}"


def test_security_page_cites_only_existing_tests() -> None:
    """Cited names must be top-level functions in ``test_*.py`` modules."""
    texts = [path.read_text() for path in (ROOT / "tests").rglob("test_*.py")]
    defined = {
        name for text in texts for name in re.findall(r"^(?:async )?def (test_\w+)", text, re.M)
    }
    assert set(re.findall(r"<!-- (test_\w+) -->", PAGE)) <= defined


@pytest.mark.e2e
def test_firewall_example_is_valid_nftables(tmp_path: Path) -> None:
    path = tmp_path / "raftcache.nft"
    (rules,) = blocks("docs/operate/systemd.md", "nft")
    path.write_text(rules.text)
    result = subprocess.run(
        [program("nft", "nftables"), "--check", "--file", str(path)],
        capture_output=True,
        text=True,
        check=False,
    )
    if "Operation not permitted" in result.stderr:
        pytest.skip("nft requires root")
    assert result.returncode == 0, result.stderr


# -- persistent node with a password


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("RAFTCACHE_PASSWORD", PASSWORD)
        with LocalCluster(
            ClusterSpec(nodes=1, groups=2, port=0, directory=directory / "data")
        ) as running:
            running.wait_until_ready()
            yield running


def client(cluster: LocalCluster, password: str | None = PASSWORD) -> redis.Redis:
    host, port = cluster.resp[0].split(":")
    return redis.Redis(host, int(port), password=password)


def http_request(cluster: LocalCluster, path: str, method: str = "GET") -> bytes:
    """Send an authenticated HTTP request and return the response body."""
    request = urllib.request.Request(cluster.urls[0] + path, method=method)
    passwords = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    passwords.add_password(None, cluster.urls[0], "default", PASSWORD)
    opener = urllib.request.build_opener(urllib.request.HTTPBasicAuthHandler(passwords))
    with opener.open(request, timeout=20) as response:
        body: bytes = response.read()
    return body


@pytest.mark.integration
def test_default_user_password_grants_full_access(cluster: LocalCluster) -> None:
    """Access covers all keys, other clients' connections and cluster administration."""
    with pytest.raises(redis.AuthenticationError):
        client(cluster, None).set("a", "b")
    one = client(cluster)
    other = client(cluster)
    one.set("a", VALUE)
    assert other.get("a") == http_request(cluster, "/v1/keys/a") == VALUE
    assert other.eval("return redis.call('DEL', KEYS[1])", 1, "a") == 1
    assert other.client_kill_filter(_id=str(one.client_id())) == 1
    assert http_request(cluster, "/v1/cluster/groups/0/transfer?to=n1", "POST") == b""
    other.set("b", "c")
    assert other.flushall()
    assert other.dbsize() == 0


@pytest.mark.integration
def test_password_and_cluster_secret_are_never_exposed(cluster: LocalCluster) -> None:
    connection = client(cluster)
    connection.execute_command("AUTH", PASSWORD)
    outputs = [
        connection.execute_command(*command.split())
        for command in ("CONFIG GET *", "INFO all", "CLIENT LIST")
    ]
    outputs += [
        http_request(cluster, path) for path in ("/v1/cluster", "/metrics", "/openapi.json", "/ui")
    ]
    outputs.append(cluster.nodes[0].log.read_text())
    secret = load({}, cluster.nodes[0].config).secret
    assert secret
    for response in outputs:
        assert response
        assert PASSWORD not in str(response)
        assert str(secret) not in str(response)


@pytest.mark.integration
def test_scripts_cannot_access_system_libraries(cluster: LocalCluster) -> None:
    connection = client(cluster)
    for name in ("os", "io", "require", "package", "dofile", "loadfile", "debug", "python"):
        with pytest.raises(redis.ResponseError, match="nonexistent global variable"):
            connection.eval(f"return {name}", 0)


@pytest.mark.integration
def test_data_on_disk_is_not_encrypted(cluster: LocalCluster) -> None:
    client(cluster).set("a", VALUE)
    files = [path for path in (cluster.directory / "n1").rglob("*") if path.is_file()]
    assert any(VALUE in path.read_bytes() for path in files)
