"""``raftcache serve --check``."""

import codecs
import socket
import tomllib

import pytest

from raftcache.config import load
from raftcache.server.acl.file import parse_users
from raftcache.tools.http_client import _read_settings
from tests.support.cli.runner import invoke

NODE = 'node = "n1"\nmembers = "n1=127.0.0.1:1/127.0.0.1:2"\n'
USERS = "# users\nuser default off\nuser app on >sesame ~app:* +@all\n"


def check(config, *flags):
    return invoke("serve", "--check", "--config", config, *flags)


@pytest.fixture
def config(tmp_path):
    (tmp_path / "node.toml").write_text(NODE + 'data_dir = "data"\n')
    return tmp_path / "node.toml"


@pytest.mark.parametrize("flags", [(), ("--tls",)])
def test_check_accepts_generated_cluster_without_binding_or_writing(tmp_path, flags):
    assert invoke("init", "--dir", tmp_path, "--max-memory", "1Gi", *flags).exit_code == 0
    config = tmp_path / "n1/node.toml"
    files = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = check(config, "--peer-bind", f"127.0.0.1:{taken.getsockname()[1]}")
    assert result.exit_code == 0, result.stderr
    assert tomllib.loads(result.stdout)["max_memory"] == "1gb"
    assert (tmp_path / "n1/password").read_text().strip() not in result.output
    assert files == {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}


def test_check_prints_effective_settings_without_secrets(config, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "sesame")
    monkeypatch.setenv("RAFTCACHE_SECRET", "sesame" * 3)
    monkeypatch.setenv("RAFTCACHE_NO_EVICT_PREFIXES", "rate:*")
    flags = {"election_timeout": "1s", "max_memory": "512Mi"}
    result = check(config, "--election-timeout=1s", "--max-memory=512Mi")
    shown = tomllib.loads(result.stdout)
    assert (shown["no_evict_prefixes"], shown["default_timeout"]) == (["rate:"], "12s")
    assert "# password is set (hidden)" in result.stdout
    assert "sesame" not in result.output
    (tmp_path / "shown.toml").write_text(result.stdout)
    assert load({}, tmp_path / "shown.toml").model_dump() == load(flags, config).model_dump()


def test_check_reports_every_unusable_file(config, tmp_path):
    (file := tmp_path / "file").write_text("# Ansible managed\n")
    names = ["data-dir", "password-file", "users-file", "secret-file", "tls-cert-file"]
    flags = [f"--{name}={file}" for name in (*names, "tls-key-file")]
    result = check(config, f"--audit-log={file}/log", *flags)
    assert (result.exit_code, result.stdout) == (2, "")
    for name in (*names, "audit-log"):
        assert f"raftcache serve: {name.replace('-', '_')}" in result.stderr


def test_config_may_have_byte_order_mark_and_crlf(config):
    expected = check(config).stdout, _read_settings(config)
    config.write_text(config.read_text(), "utf-8-sig", newline="\r\n")
    assert (check(config).stdout, _read_settings(config)) == expected
    assert 'node = "n1"' in expected[0]


@pytest.mark.parametrize(("encoding", "line"), [("utf-16", 1), ("cp1252", 3)])
def test_config_in_other_encoding_is_rejected_with_line(config, encoding, line):
    config.write_text(NODE + "# géré\n", encoding)
    assert f"line {line} is not UTF-8" in check(config).stderr


def test_users_file_may_have_byte_order_mark_and_crlf():
    saved = codecs.BOM_UTF8 + USERS.strip().replace("\n", "\r\n").encode()
    assert parse_users(saved, "users") == parse_users(USERS.encode(), "users")


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (USERS.encode("utf-16"), ":1: the line is not UTF-8"),
        *(
            (USERS.replace(">sesame", typed).encode(), f":3: {error}")
            for typed, error in [
                (">", "a password is empty"),
                ('>"sesame"', "a password is empty or in quotes"),
                (">sesame\xa0~*", "remove the invisible character U+00A0"),
                (">sesame # rotated", "a comment follows"),
                ("sesame", "Error in rule 2"),
                ("#sesame", "Error in rule 2"),
                (">open sesame", "Error in rule 3"),
            ]
        ),
    ],
)
def test_ambiguous_users_file_is_rejected_without_password(config, tmp_path, content, error):
    (file := tmp_path / "users").write_bytes(content)
    result = check(config, "--users-file", file)
    assert f"{file}{error}" in result.stderr
    assert "sesame" not in result.stderr.replace(str(file), "")


def test_check_warns_of_users_file_that_a_reload_rejects(config, tmp_path):
    (file := tmp_path / "users").write_text("user shop on >sesame ~* +@all")
    result = check(config, f"--users-file={file}")
    assert result.exit_code == 0
    assert "will not reload users_file: the file does not end with a newline" in result.stderr
