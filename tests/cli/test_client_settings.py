"""Tests of how CLI commands resolve addresses and credentials."""

import os
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from raftcache.cli import build
from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_USAGE, UsageError
from raftcache.tools.http_client import configured_password
from tests.support.cli.runner import invoke

SETTINGS = """
node = "n2"
password = "known to members only"
[[members]]
id = "n1"
http = "10.0.0.1:8001"
[[members]]
id = "n2"
http = "10.0.0.2:8001"
"""


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "node.toml").write_text(SETTINGS)
    monkeypatch.setattr(http_client, "NODE_CONFIG_PATH", tmp_path / "node.toml")
    variables = {name: os.environ[name] for name in os.environ if not name.startswith("RAFTCACHE")}
    monkeypatch.setattr(os, "environ", variables)
    return variables


def test_cli_uses_local_node_configuration() -> None:
    assert http_client.base_urls(None) == ["http://10.0.0.2:8001", "http://10.0.0.1:8001"]
    assert configured_password() == "known to members only"


@pytest.mark.parametrize("urls", [None, ["http://10.0.0.1:8001", "http://example.com:8001"]])
def test_configured_password_is_sent_only_to_members(
    urls: list[str] | None, environment: dict[str, str]
) -> None:
    environment["RAFTCACHE_URLS"] = "10.0.0.3:8001"
    http_client.base_urls(urls)
    assert configured_password() is None


def test_cli_uses_the_first_node_of_a_host(tmp_path: Path) -> None:
    (tmp_path / "n2").mkdir()
    (tmp_path / "node.toml").rename(tmp_path / "n2/node.toml")
    assert http_client.base_urls(None)[0] == "http://10.0.0.2:8001"


def test_explicit_config_file_must_exist(environment: dict[str, str]) -> None:
    result = CliRunner().invoke(build("status"), ["status", "--config", "/no/such/file"])
    assert result.exit_code == EXIT_USAGE and "No such file" in result.output
    environment["RAFTCACHE_CONFIG"] = os.devnull
    assert http_client.base_urls(None) == [http_client.DEFAULT_URL]


@pytest.mark.parametrize("text", ["members", "members = [1]", "members = [{id = 1}]"])
def test_invalid_config_file_is_named_in_error(text: str) -> None:
    http_client.NODE_CONFIG_PATH.write_text(text)
    with pytest.raises(UsageError, match=r"node\.toml"):
        http_client.base_urls(None)


def test_shared_config_without_node_id_lists_members() -> None:
    http_client.NODE_CONFIG_PATH.write_text(SETTINGS.replace('node = "n2"', ""))
    assert http_client.base_urls(None) == ["http://10.0.0.1:8001", "http://10.0.0.2:8001"]
    assert configured_password() == "known to members only"


def test_members_may_be_a_string_as_for_the_node() -> None:
    members = "n1=10.0.0.1:7001/10.0.0.1:8001, n2 = 10.0.0.2:7001/10.0.0.2:8001/10.0.0.2:6379,"
    http_client.NODE_CONFIG_PATH.write_text(f'node = "n2"\nmembers = "{members}"')
    assert http_client.base_urls(None) == ["http://10.0.0.2:8001", "http://10.0.0.1:8001"]
    assert http_client.resolve_urls("resp", [], "") == ["http://10.0.0.2:6379"]


def test_joined_node_is_contacted_before_configured_members() -> None:
    joined = 'node = "n4"\naddress = "10.0.0.4:7001/10.0.0.4:8001"'
    http_client.NODE_CONFIG_PATH.write_text(SETTINGS.replace('node = "n2"', joined))
    assert http_client.base_urls(None)[:2] == ["http://10.0.0.4:8001", "http://10.0.0.1:8001"]


@pytest.mark.parametrize("scheme", ["http://", "rediss://", ""])
def test_password_in_url_is_rejected_and_not_echoed(scheme: str) -> None:
    with pytest.raises(UsageError, match="must not contain a password") as error:
        http_client.base_urls([f"{scheme}default:s3cret@127.0.0.1:6379"])
    assert "s3cret" not in str(error.value)


def test_cluster_commands_have_connection_flags() -> None:
    for name, command in typer.main.get_command(build(None)).commands.items():
        flags = {flag for each in command.params for flag in each.opts}
        if flags & {"--url", "--address"}:
            assert {"--cacert", "--cert", "--key", "--config"} <= flags, name


def test_usage_error_exits_with_status_2() -> None:
    for arguments in (
        ["get", "k", "--url", "http://u:p@host"],
        ["verify-backup", "s3://u:p@bucket/k"],
    ):
        result = invoke(*arguments)
        assert result.exit_code == 2, result.output
        assert "Invalid value: URLs must not contain a password" in result.output
