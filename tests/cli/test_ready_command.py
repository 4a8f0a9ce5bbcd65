"""Tests of ``raftcache ready``. TLS is covered in ``tests/packages``."""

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


def run_check(capsys: pytest.CaptureFixture[str], **options: object) -> tuple[object, str]:
    with pytest.raises(SystemExit) as exited:
        ready.check(**options)
    return exited.value.code, capsys.readouterr().out.strip()


@pytest.mark.parametrize(
    "settings",
    [
        'http_bind = "0.0.0.0:PORT"',
        'http_bind = "[::]:PORT"',
        'tls_cert_file = "a"\nhttp_bind = ["unix:/a", "0.0.0.0:1", "plain://127.0.0.1:PORT"]',
        'address = "127.0.0.1:1/127.0.0.1:PORT"',
        'node = "b"\nmembers = "a=a:1/a:2, b=b:1/127.0.0.1:PORT/b:3"',
        'node = "b"\nmembers = [{id = "a", http = "a:1"}, {id = "b", http = "127.0.0.1:PORT"}]',
    ],
)
def test_ready_finds_listen_address(
    settings: str, stub: StubFactory, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = stub(200, b"ready\n")
    config = tmp_path / "node.toml"
    config.write_text(settings.replace("PORT", str(node.server.server_port)))
    for alive in (False, True):
        assert run_check(capsys, alive=alive, config=str(config)) == (0, "ready")
    assert [each.target for each in node.requests] == ["/readyz", "/healthz"]


def test_ready_prints_failure_reason(
    stub: StubFactory,
    dead_url: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for url, reason in (
        (stub(503, b'{"detail": "no leader"}').url, "no leader"),
        (stub(0).url, "no response"),
        (dead_url, "Connection refused"),
    ):
        monkeypatch.setenv("RAFTCACHE_HTTP_BIND", url.removeprefix("http://"))
        code, printed = run_check(capsys)
        assert (code, printed.endswith(reason)) == (1, True)
    assert run_check(capsys, config="/no/such/file")[0] == 1


def test_ready_checks_every_node_of_the_host(
    stub: StubFactory,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(ready, "_NODE_CONFIG_PATH", str(tmp_path / "node.toml"))
    for node, status in (("n1", 200), ("n4", 503)):
        bind = stub(status, node.encode()).url.removeprefix("http://")
        (tmp_path / node).mkdir()
        (tmp_path / node / "node.toml").write_text(f'http_bind = "{bind}"')
        assert run_check(capsys) == (status != 200, node)


def test_ready_imports_no_heavy_modules(stub: StubFactory) -> None:
    bind = stub(200, b"ready\n").url.removeprefix("http://")
    result = raftcache("ready", RAFTCACHE_HTTP_BIND=bind, PYTHONPROFILEIMPORTTIME="1")
    imported = {line.split()[-1] for line in result.stderr.decode().splitlines()}
    assert (result.returncode, "raftcache.cli.ready" in imported) == (0, True)
    assert not imported & {"typer", "pydantic", "structlog", "ssl", "asyncio"}
