"""Tests that child processes do not inherit secrets from the environment."""

import ast
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from raftcache.compat.redis.migrate import rdb_file
from raftcache.runtime.subprocess_worker import ProcessWorker, WorkerError
from raftcache.testing.relay import RelayProcess
from tests.support.paths import ROOT

SECRETS = ("RAFTCACHE_PASSWORD", "RAFTCACHE_SECRET", "REDIS_PASSWORD", "AWS_SECRET_ACCESS_KEY")


@pytest.fixture
def environments(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, str]]:
    """Make every process fail to start, and record the environment that it would have had."""
    recorded: list[dict[str, str]] = []

    def popen(*_: Any, env: dict[str, str] | None = None, **__: Any) -> None:
        recorded.append(dict(os.environ if env is None else env))
        raise OSError("not started")

    for name in SECRETS:
        monkeypatch.setenv(name, "sesame")
    monkeypatch.delenv("DYLD_LIBRARY_PATH", raising=False)
    monkeypatch.setenv("LD_LIBRARY_PATH", "/opt/lib")
    monkeypatch.setattr(subprocess, "Popen", popen)
    return recorded


async def test_script_process_inherits_only_the_library_path(
    environments: list[dict[str, str]],
) -> None:
    outcomes: list[object] = []
    ProcessWorker("lua.py", (), 1.0, 1024).start(b"", outcomes.append)
    assert isinstance(outcomes[0], WorkerError)
    assert environments == [{"LD_LIBRARY_PATH": "/opt/lib"}]


def test_relay_process_inherits_only_the_library_path(environments: list[dict[str, str]]) -> None:
    with pytest.raises(OSError, match="not started"):
        RelayProcess()
    assert environments == [{"LD_LIBRARY_PATH": "/opt/lib"}]


def test_rdb_server_inherits_only_search_paths(
    environments: list[dict[str, str]], tmp_path: Path
) -> None:
    with (
        pytest.raises(OSError, match="not started"),
        rdb_file.serve_rdb(tmp_path / "dump.rdb", "sh"),
    ):
        pass
    assert environments == [{"LD_LIBRARY_PATH": "/opt/lib", "PATH": os.environ["PATH"]}]


def test_subprocess_calls_all_set_the_environment() -> None:
    starters = {f"subprocess.{name}" for name in ("Popen", "run", "call", "check_call")}
    starters |= {"subprocess.check_output", "os.system", "os.popen"}
    starters |= {"asyncio.create_subprocess_exec", "asyncio.create_subprocess_shell"}
    sets_environment = {
        f"{path}:{node.lineno}": any(keyword.arg == "env" for keyword in node.keywords)
        for path in (ROOT / "raftcache").rglob("*.py")
        if any(name in path.read_text() for name in starters)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in starters
    }
    assert sets_environment
    assert [call for call, explicit in sets_environment.items() if not explicit] == []
