"""``raftcache ready`` finds its node, and loads little. With TLS: ``tests/packages``."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftcache.cli import ready
from tests.support.cli.runner import raftcache
from tests.support.cli.stub import StubFactory


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("RAFTCACHE_")]:
        monkeypatch.delenv(name)


def checked(capsys: pytest.CaptureFixture[str], **how: object) -> tuple[object, str]:
    with pytest.raises(SystemExit) as ended:
        ready.check(**how)
    return ended.value.code, capsys.readouterr().out.strip()


@pytest.mark.parametrize(
    "settings",
    [
        'http_bind = "0.0.0.0:PORT"',
        'tls_cert_file = "a"\nhttp_bind = ["unix:/a", "0.0.0.0:1", "plain://127.0.0.1:PORT"]',
        'address = "127.0.0.1:1/127.0.0.1:PORT"',
        'node = "b"\nmembers = "a=a:1/a:2, b=b:1/127.0.0.1:PORT/b:3"',
        'node = "b"\nmembers = [{id = "a", http = "a:1"}, {id = "b", http = "127.0.0.1:PORT"}]',
    ],
)
def test_the_node_is_found_wherever_it_listens(
    settings: str, stub: StubFactory, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node, config = stub(200, b"ready\n"), tmp_path / "node.toml"
    config.write_text(settings.replace("PORT", str(node.server.server_port)))
    for alive in (False, True):
        assert checked(capsys, alive=alive, config=str(config)) == (0, "ready")
    assert [each.target for each in node.asked] == ["/readyz", "/healthz"]


def test_it_says_why_not(
    stub: StubFactory,
    dead_url: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for url, said in (
        (stub(503, b'{"detail": "no leader"}').url, "no leader"),
        (stub(0).url, "no answer"),
        (dead_url, "Connection refused"),
    ):
        monkeypatch.setenv("RAFTCACHE_HTTP_BIND", url.removeprefix("http://"))
        code, printed = checked(capsys)
        assert (code, printed.endswith(said)) == (1, True)
    assert checked(capsys, config="/no/such/file")[0] == 1


def test_it_imports_no_library(stub: StubFactory) -> None:
    bind = stub(200, b"ready\n").url.removeprefix("http://")
    done = raftcache("ready", RAFTCACHE_HTTP_BIND=bind, PYTHONPROFILEIMPORTTIME="1")
    imported = {line.split()[-1] for line in done.stderr.decode().splitlines()}
    assert (done.returncode, "raftcache.cli.ready" in imported) == (0, True)
    assert not imported & {"typer", "pydantic", "structlog", "ssl", "asyncio"}
