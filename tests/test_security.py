"""``docs/security.md`` is true: a comment behind every sentence names the test that holds it.

A line that ends with a colon introduces the next ones, and needs no test. Tests that fit into no
other file are here, too.
"""

from __future__ import annotations

import re
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.config.load import load
from raftcache.testing.local_cluster import Cluster, Plan
from tests.support.paths import ROOT
from tests.support.programs import program

PAGE: Final = (ROOT / "docs" / "security.md").read_text()
PASSWORD: Final = "open sesame of the clients"
VALUE: Final = b"a value that nobody else has"

# -- the page


def test_every_sentence_names_its_test() -> None:
    prose = re.sub(r"^```.*?^```$|^#.*?$|`[^`]*`", "", PAGE, flags=re.MULTILINE | re.DOTALL)
    *behind_tests, rest = re.split(r"<!-- test_\w+ -->", prose)
    for text in behind_tests:
        assert len(re.findall(r"[.!?](?=\s|$)", text)) == 1, f"not one sentence for a test: {text}"
    assert not re.search(r"[.!?](?=\s|$)", rest), f"no test: {rest}"


def test_every_test_that_is_named_exists() -> None:
    """As pytest finds them here: functions of modules called so."""
    texts = [path.read_text() for path in (ROOT / "tests").rglob("test_*.py")]
    there = {
        name for text in texts for name in re.findall(r"^(?:async )?def (test_\w+)", text, re.M)
    }
    assert set(re.findall(r"<!-- (test_\w+) -->", PAGE)) <= there


def examples() -> dict[str, str]:
    """The page's code blocks, by language."""
    return dict(re.findall(r"^```(\w+)\n(.*?)^```$", PAGE, flags=re.MULTILINE | re.DOTALL))


@pytest.mark.e2e
def test_the_firewall_shown_is_accepted(tmp_path: Path) -> None:
    path = tmp_path / "raftcache.nft"
    path.write_text(examples()["nft"])
    done = subprocess.run(
        [program("nft", "nftables"), "--check", "--file", str(path)],
        capture_output=True,
        text=True,
        check=False,
    )
    if "Operation not permitted" in done.stderr:
        pytest.skip("only root may ask nft")
    assert done.returncode == 0, done.stderr


# -- a node with a password and data on disk


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("RAFTCACHE_PASSWORD", PASSWORD)
        with Cluster(Plan(nodes=1, groups=2, port=0, directory=directory / "data")) as running:
            running.wait_until_ready()
            yield running


def client(cluster: Cluster, password: str | None = PASSWORD) -> redis.Redis:
    host, port = cluster.resp[0].split(":")
    return redis.Redis(host, int(port), password=password)


def page(cluster: Cluster, path: str, method: str = "GET") -> bytes:
    """The body of an answer to an HTTP client that knows the password."""
    request = urllib.request.Request(cluster.urls[0] + path, method=method)
    passwords = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    passwords.add_password(None, cluster.urls[0], "default", PASSWORD)
    opener = urllib.request.build_opener(urllib.request.HTTPBasicAuthHandler(passwords))
    with opener.open(request, timeout=20) as answer:
        found: bytes = answer.read()
    return found


@pytest.mark.integration
def test_who_knows_the_password_may_do_everything(cluster: Cluster) -> None:
    """With everybody's entries, with other clients' connections and with the cluster."""
    with pytest.raises(redis.AuthenticationError):
        client(cluster, None).set("a", "b")
    one, other = client(cluster), client(cluster)
    one.set("a", VALUE)
    assert other.get("a") == page(cluster, "/v1/keys/a") == VALUE
    assert other.eval("return redis.call('DEL', KEYS[1])", 1, "a") == 1
    assert other.client_kill_filter(_id=str(one.client_id())) == 1
    assert page(cluster, "/v1/cluster/groups/0/transfer?to=n1", "POST") == b""
    other.set("b", "c")
    assert other.flushall()
    assert other.dbsize() == 0


@pytest.mark.integration
def test_neither_secret_is_ever_told(cluster: Cluster) -> None:
    asked = client(cluster)
    asked.execute_command("AUTH", PASSWORD)
    told = [
        asked.execute_command(*words.split())
        for words in ("CONFIG GET *", "INFO all", "CLIENT LIST")
    ]
    told += [page(cluster, path) for path in ("/v1/cluster", "/metrics", "/openapi.json", "/ui")]
    told.append(cluster.nodes[0].log.read_text())
    secret = load({}, cluster.nodes[0].config).secret
    assert secret
    for answer in told:
        assert answer
        assert PASSWORD not in str(answer)
        assert str(secret) not in str(answer)


@pytest.mark.integration
def test_scripts_reach_nothing_but_the_cache(cluster: Cluster) -> None:
    asked = client(cluster)
    for name in ("os", "io", "require", "package", "dofile", "loadfile", "debug", "coroutine"):
        with pytest.raises(redis.ResponseError, match="nonexistent global variable"):
            asked.eval(f"return {name}", 0)


@pytest.mark.integration
def test_data_on_disk_can_be_read(cluster: Cluster) -> None:
    client(cluster).set("a", VALUE)
    files = [path for path in (cluster.directory / "n1").rglob("*") if path.is_file()]
    assert any(VALUE in path.read_bytes() for path in files)
