"""A credential means the same to the server, the CLI and the client, whatever its source."""

import codecs
import os
from base64 import b64encode
from contextlib import closing
from pathlib import Path
from unittest.mock import patch
from urllib.parse import quote

import pytest

from raftcache.client.options import Options, parse_urls
from raftcache.client.transport.credentials import Credentials
from raftcache.common.credential_format import CredentialError, parse_credentials
from raftcache.compat.redis.migrate.session import RedisUrl
from raftcache.config import SettingsError, load
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import UnusableFileError, read_credentials
from raftcache.server.acl import Access
from raftcache.server.acl.file import watch_passwords
from raftcache.server.acl.passwords import digest_of
from raftcache.tools.http_client import auth_headers
from tests.support.raft.peers import Net

FIRST = "first#ü credential".encode()
SECOND = b"second credential"
FLAGS = {"node": "n1", "members": "n1=127.0.0.1:1/127.0.0.1:2", "memory": True}
contents = pytest.mark.parametrize(
    "content",
    [
        FIRST,
        FIRST + b"\n",
        FIRST + b"\r\n",
        codecs.BOM_UTF8 + FIRST,
        b" \n%b\n\n%b\n" % (FIRST, SECOND),
        codecs.BOM_UTF8 + b"# Ansible managed\r\n%b\r\n" % FIRST,
        b"####\n#Do not edit\n#\n%b\r  # g\xe9r\xe9\r%b\r# end" % (FIRST, SECOND),
    ],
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
    assert [*peer.tls.credentials.secrets] == read_credentials(Path("p"), content) == expected
    assert Access(settings.password).configured == [*map(digest_of, expected)]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("password", " \n"),
        ("password", "\ufeff"),
        ("password", "# Ansible managed\n"),
        ("password", "# Ansible managed\n# Do not edit"),
        ("password", "sesame\n#sesame"),
        ("password", "\udcff\udcfesesame"),
        ("secret", "\n" * 16),
        ("secret", "s" * 16 + "\nshort"),
    ],
)
def test_blank_short_or_ambiguous_credential_is_rejected(name: str, value: str) -> None:
    with pytest.raises(SettingsError, match=rf"^{name}: invalid value \(hidden\)"):
        load({**FLAGS, name: value})


@pytest.mark.parametrize("value", [b"#sesame", b" sesame ", b'"sesame"', b"a\xff\xe2\x80\xa8b"])
def test_single_line_value_is_literal(value: bytes) -> None:
    text = os.fsdecode(value)
    assert parse_credentials(load({**FLAGS, "password": text}).password) == [value]
    assert authorization({"password": text}) == b"Basic " + b64encode(b"default:" + value)


@pytest.mark.parametrize(
    "line", [b"//a+b/c=", b"--a_b", b";a", b"a#", b"remote", b"it's", b"a:b c"]
)
def test_file_accepts_punctuation_in_credential(line: bytes) -> None:
    assert read_credentials(Path("p"), line) == [line]


@pytest.mark.parametrize(
    ("content", "error"),
    [
        *(("sesame\n".encode(x), ":1: .*UTF-8") for x in ("utf-16", "utf-16-le", "utf-16-be")),
        ("sesame\xe9".encode("cp1252"), ":1: .*UTF-8"),
        (b"# old\r\n#sesame\r\n", ":2: .*a comment or a credential"),
        (b"sesame # until May", ":1: a comment may follow"),
        (b"sesame \n", ":1: .*white space"),
        (b"\tsesame\n", ":1: .*white space"),
        (b"a\n" + codecs.BOM_UTF8 + b"sesame", r":2: .*U\+FEFF"),
        ("sesame\xa0".encode(), r":1: .*U\+00A0"),
        *((x + b" sesame", ":1: .*comment") for x in (b";", b"//", b"--", b"REM")),
        (b"---\nsesame", ":1: .*heading"),
        (b'"sesame"', ":1: .*quotes"),
        (b"{{ sesame }}", ":1: .*placeholder"),
        (b"requirepass sesame", ":1: .*setting"),
        (b"RAFTCACHE_PASSWORD=sesame", ":1: .*setting"),
    ],
)
async def test_ambiguous_file_is_rejected_with_its_line(
    content: bytes, error: str, tmp_path: Path
) -> None:
    (file := tmp_path / "file").write_bytes(content)
    settings = load({**FLAGS, "secret_file": str(file), "password_file": str(file)})
    with closing(AsyncioRuntime()) as runtime:
        for watch in (NodeCredentials, watch_passwords):
            with pytest.raises(UnusableFileError, match=f"{file}{error}") as caught:
                watch(runtime, settings, print)
            assert "sesame" not in str(caught.value).replace(str(file), "")
    with patch.dict(os.environ, RAFTCACHE_PASSWORD_FILE=str(file)):
        for read in (auth_headers, lambda: authorization({})):
            with pytest.raises(CredentialError, match=f"{file}{error}"):
                read()


@pytest.mark.parametrize(
    "content", [b"", b"# Ansible managed\n", b"#new\n", "new".encode("utf-16")]
)
async def test_node_and_client_keep_password_if_file_becomes_unusable(
    content: bytes, tmp_path: Path
) -> None:
    (file := tmp_path / "password").write_bytes(b"old\n")
    settings = load({**FLAGS, "password_file": str(file)}, tuning=["reload_interval=1ms"])
    with patch.dict(os.environ, RAFTCACHE_PASSWORD_FILE=str(file)):
        client = Credentials({}, secure=False)
    with closing(AsyncioRuntime()) as runtime:
        watched = watch_passwords(runtime, settings, print)
        file.write_bytes(content)
        with pytest.raises(ValueError, match=str(file)):
            await watched.check()
        client.reload()
        assert watched.value == [b"old"]
        assert client.authorization == b"Basic " + b64encode(b"default:old")
        file.write_bytes(codecs.BOM_UTF8 + b"# rotated\r\nnew\r\n")
        await watched.check()
        client.reload()
    assert watched.value == [b"new"]
    assert client.authorization == b"Basic " + b64encode(b"default:new")
