"""Tests of ``raftcache top``."""

import json
from unittest.mock import Mock

import pytest

from raftcache.cli import top
from raftcache.testing.cluster import Cluster
from raftcache.tools import http_client
from tests.support.cli.runner import invoke
from tests.support.cli.stub import StubFactory

pytestmark = pytest.mark.integration

HOSTILE = "\x1b[2J\x9b\u202e\n[red]\\x41".encode() + b"\xff:"
ESCAPED = r"\x1b[2J\xc2\x9b\xe2\x80\xae\x0a[red]\\x41\xff:"


def test_top_shows_hot_key_and_escapes_names(
    monkeypatch: pytest.MonkeyPatch, stub: StubFactory
) -> None:
    with Cluster(1, password="a long enough password") as cluster:
        cache = cluster.client()
        url = cluster.node(1).http_url
        for key in "item:0", "item:1", "x" + "é" * 150, HOSTILE + b"1":
            cache.set(key, "v")
        for _ in range(9):
            cache.get("item:0")
        assert invoke("top", "--url", url).exit_code == 3
        monkeypatch.setenv("RAFTCACHE_PASSWORD", "a long enough password")
        result = invoke("top", "--url", url)
        report = json.loads(invoke("top", ESCAPED, "--json", "--url", url).stdout)
        assert invoke("top", "x" * 201, "--url", url).exit_code == 2
    assert result.exit_code == 0
    assert ESCAPED in result.stdout and "é..." in result.stdout
    assert result.stdout.replace("\n", "").isprintable()
    assert result.stdout.partition("Hottest")[2].split()[6] == "item:0"
    assert report["total"]["keys"] == 1

    partial = json.dumps(report | {"missing_nodes": ["n2"]}).encode()
    result = invoke("top", "--url", stub(200, partial).url)
    assert result.exit_code == 1
    assert "the traffic of n2 is missing" in result.stdout


def test_watch_outlasts_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    report = Mock(status=200, json={})
    outcomes = [report, http_client.UnavailableError("down"), report, KeyboardInterrupt]
    monkeypatch.setattr(http_client, "request", Mock(side_effect=outcomes))
    monkeypatch.setattr(top, "REFRESH_S", 0)
    result = invoke("top", "--watch", "--json")
    assert result.stdout == "{}\n{}\n"
    assert "Cannot refresh the report: down" in result.stderr
