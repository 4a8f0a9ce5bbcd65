"""A credential means the same to the server, the CLI and the client, whatever its source."""

from __future__ import annotations

import os
from base64 import b64encode
from pathlib import Path
from unittest.mock import patch
from urllib.parse import quote

import pytest

from raftcache.client.options import Options, parse_urls
from raftcache.client.transport.credentials import Credentials
from raftcache.compat.redis.migrate.session import RedisUrl
from raftcache.config import SettingsError, load
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.runtime.file_watcher import lines
from raftcache.server.acl import Access
from raftcache.server.acl.passwords import digest_of
from raftcache.tools.http_client import auth_headers
from tests.support.raft.peers import Net

FIRST = b" first \xff\xe2\x80\xa8 credential "
SECOND = b"second credential"
FLAGS = {"node": "n1", "members": "n1=127.0.0.1:1/127.0.0.1:2", "memory": True}
contents = pytest.mark.parametrize(
    "content", [FIRST, FIRST + b"\n", FIRST + b"\r\n", b" \n%b\n\n%b\n" % (FIRST, SECOND)]
)


def authorization(options: Options, url: str = "n1:1") -> bytes:
    return Credentials(parse_urls(url, options)[1], secure=False).authorization


@contents
def test_clients_send_first_line(content: bytes, tmp_path: Path) -> None:
    text = os.fsdecode(content)
    expected = b"Basic " + b64encode(b"app:" + FIRST)
    (file := tmp_path / "password").write_bytes(content)
    for source in ({"RAFTCACHE_PASSWORD": text}, {"RAFTCACHE_PASSWORD_FILE": str(file)}):
        with patch.dict(os.environ, source, RAFTCACHE_USER="app\n"):
            assert authorization({}) == auth_headers()["Authorization"].encode() == expected
    assert authorization({"user": "app\n", "password": text}) == expected
    assert authorization({}, f"http://app:{quote(content)}@n1:1") == expected
    assert RedisUrl.parse(f"redis://:{quote(content)}@n1").password == os.fsdecode(FIRST)


def test_token_may_end_with_newline() -> None:
    assert authorization({"token": "app:sesame\r\n"}) == b"Bearer app:sesame"


@contents
def test_node_accepts_every_line(content: bytes) -> None:
    text = os.fsdecode(content)
    expected = [x for x in (FIRST, SECOND) if x in content]
    with patch.dict(os.environ, RAFTCACHE_PASSWORD=text, RAFTCACHE_SECRET=text):
        settings = load(FLAGS)
    peer = NodeCredentials(Net().runtime("n1"), settings, lambda tls: None)
    assert [*peer.tls.credentials.secrets] == lines(content) == expected
    assert Access(settings.password).configured == [*map(digest_of, expected)]


@pytest.mark.parametrize(
    ("name", "value"),
    [("password", " \n"), ("secret", "\n" * 16), ("secret", "s" * 16 + "\nshort")],
)
def test_blank_or_short_credential_is_rejected(name: str, value: str) -> None:
    with pytest.raises(SettingsError, match=rf"^{name}: invalid value \(hidden\)"):
        load({**FLAGS, name: value})
