"""The addresses and the password that commands use."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from raftcache.cli import build
from raftcache.tools import http_client
from raftcache.tools.errors import UsageError
from raftcache.tools.http_client import password_given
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
    monkeypatch.setattr(http_client, "NODE_SETTINGS", tmp_path / "node.toml")
    variables = {name: os.environ[name] for name in os.environ if not name.startswith("RAFTCACHE")}
    monkeypatch.setattr(os, "environ", variables)
    return variables


def test_commands_use_the_settings_of_the_node_on_this_machine() -> None:
    assert http_client.base_urls(None) == ["http://10.0.0.2:8001", "http://10.0.0.1:8001"]
    assert password_given() == "known to members only"


@pytest.mark.parametrize("given", [None, ["http://10.0.0.1:8001", "http://example.com:8001"]])
def test_the_password_of_a_node_is_told_to_its_members_only(
    given: list[str] | None, environment: dict[str, str]
) -> None:
    environment["RAFTCACHE_URLS"] = "10.0.0.3:8001"
    http_client.base_urls(given)
    assert password_given() is None


def test_a_file_that_is_named_has_to_be_there(environment: dict[str, str]) -> None:
    shown = CliRunner().invoke(build("status"), ["status", "--config", "/no/such/file"])
    assert shown.exit_code == http_client.EXIT_USAGE and "No such file" in shown.output
    environment["RAFTCACHE_CONFIG"] = os.devnull
    assert http_client.base_urls(None) == [http_client.DEFAULT_URL]


@pytest.mark.parametrize("text", ["members", "members = [1]", "members = [{id = 1}]"])
def test_a_file_with_other_things_in_it_is_named(text: str) -> None:
    http_client.NODE_SETTINGS.write_text(text)
    with pytest.raises(UsageError, match=r"node\.toml"):
        http_client.base_urls(None)


def test_a_file_that_all_nodes_share_names_no_node() -> None:
    http_client.NODE_SETTINGS.write_text(SETTINGS.replace('node = "n2"', ""))
    assert http_client.base_urls(None) == ["http://10.0.0.1:8001", "http://10.0.0.2:8001"]
    assert password_given() == "known to members only"


def test_a_node_that_has_joined_is_asked_before_the_members() -> None:
    own = 'node = "n4"\naddress = "10.0.0.4:7001/10.0.0.4:8001"'
    http_client.NODE_SETTINGS.write_text(SETTINGS.replace('node = "n2"', own))
    assert http_client.base_urls(None)[:2] == ["http://10.0.0.4:8001", "http://10.0.0.1:8001"]


@pytest.mark.parametrize("scheme", ["http://", "rediss://", ""])
def test_a_password_in_a_url_is_refused_and_not_repeated(scheme: str) -> None:
    with pytest.raises(UsageError, match="has no password here") as refusal:
        http_client.base_urls([f"{scheme}default:s3cret@127.0.0.1:6379"])
    assert "s3cret" not in str(refusal.value)


def test_every_command_that_reaches_a_cluster_has_the_flags() -> None:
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
        assert "Invalid value: a URL has no password" in result.output
