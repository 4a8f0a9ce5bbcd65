"""``Cluster`` with settings that require credentials or TLS."""

import hashlib

import pytest
import redis

from raftcache.testing.cluster import Cluster
from raftcache.testing.login import find_login
from raftcache.tools.ca import CaDirectory

HASHED = f"user default off\nuser admin on #{hashlib.sha256(b'sesame').hexdigest()} ~* +@all\n"
USERS = "user default off\nuser app on >a ~* +get\nuser admin on >sesame ~* &* +@all\n"


@pytest.mark.parametrize(
    ("users", "password", "login"),
    [
        (USERS, None, ("admin", "sesame")),
        (USERS, "p", ("admin", "sesame")),
        ("user admin on >sesame +@all", "p", ("default", "p")),
        ("user admin on >sesame +@all\nuser default on nopass +@all", None, ("default", "")),
        (HASHED, None, ("default", "")),
    ],
)
def test_login_prefers_default_among_administrators(tmp_path, users, password, login):
    (file := tmp_path / "users").write_text(users)
    assert find_login({"users_file": file, "password": password}) == login


def test_tls_option_conflicts_with_own_files():
    with pytest.raises(ValueError, match="omit it"):
        Cluster(1, tls=True, tls_ca_file="ca.crt")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("password_file", "# Ansible managed\nsesame\n"),
        ("users_file", USERS),
        ("secret_file", "0123456789abcdef\n"),
    ],
)
def test_cluster_accepts_relative_credential_file(tmp_path, monkeypatch, name, content):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text(content)
    with Cluster(1, **{name: "file"}) as cluster, redis.Redis.from_url(cluster.redis_url) as cache:
        cluster.client().set("a", b"1")
        assert (cache.get("a"), cluster.leader()) == (b"1", 1)
        with pytest.raises(redis.RedisError):
            cache.auth("# Ansible managed")


@pytest.mark.integration
def test_cluster_starts_with_only_hashed_passwords(tmp_path):
    (file := tmp_path / "users").write_text(HASHED)
    with Cluster(1, users_file=file) as cluster:
        assert cluster.client(user="admin", password="sesame").incr("a") == 1
        with pytest.raises(PermissionError, match="plaintext password"):
            cluster.leader()


@pytest.mark.integration
@pytest.mark.parametrize("mode", ["no", "yes"])
def test_cluster_accepts_own_certificate(tmp_path, mode):
    authority = CaDirectory(tmp_path / "certs")
    authority.init()
    cert, key = authority.issue("n1", node=True)
    files = {"tls_cert_file": cert, "tls_key_file": key, "tls_ca_file": authority.ca}
    with Cluster(1, tls_auth_clients=mode, **files) as cluster:
        assert cluster.http_url.startswith("https://")
        assert cluster.client().incr("a") == 1
