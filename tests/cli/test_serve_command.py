"""Tests of ``raftcache serve``: help text, startup errors and resource limits."""

import asyncio
import contextlib
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftcache.cli import process
from raftcache.compat.install import install
from raftcache.config import SettingsError, load
from raftcache.config.reference import rows
from raftcache.runtime.effects import AsyncioRuntime
from tests.support.cli.runner import TIMEOUT_S, clean_environment, raftcache


@pytest.mark.integration
def test_serve_help_lists_every_setting_except_secrets() -> None:
    output = raftcache("serve", "--help", COLUMNS="200").stdout.decode()
    for row in rows():
        assert (row.flag or f"{row.env}") in output, row.name
    assert "--secret " not in output and "--password " not in output
    assert "--until-stdin-closes" not in output


@pytest.mark.integration
@pytest.mark.parametrize(
    "command", ["", "serve", "demo", "status", "get", "del", "certs", "certs node"]
)
def test_every_command_has_help(command: str) -> None:
    result = raftcache(*command.split(), "--help")
    assert result.returncode == 0
    assert b"Usage: raftcache" in result.stdout
    assert b"<bool>" not in result.stdout


@pytest.mark.integration
def test_serve_invalid_settings_exit_2_with_one_line_each(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text('max_memory = "lots"\n')
    result = raftcache("serve", "--config", str(config), "--groups", "0", RAFTCACHE_POLICY="mru")
    lines = result.stderr.decode().splitlines()
    assert result.returncode == 2
    assert result.stdout == b""
    for start in (
        "groups: invalid value '0'",
        "policy: invalid value 'mru'",
        "max_memory: invalid value 'lots'",
        "members: required",
    ):
        assert any(line.startswith(f"raftcache serve: {start}") for line in lines), (start, lines)
    assert all(line.startswith("raftcache serve: ") for line in lines)


@pytest.mark.integration
def test_serve_without_settings_suggests_demo() -> None:
    assert b"use `raftcache demo`" in raftcache("serve").stderr


@pytest.mark.integration
def test_serve_warns_about_world_readable_secrets(tmp_path: Path) -> None:
    config = tmp_path / "n1.toml"
    config.write_text('password = "sesame"\ndata_dir = "/dev/null/none"\nnode = "n1"\n')
    config.chmod(0o644)
    members = ("--members", "n1=127.0.0.1:1/127.0.0.1:2")
    result = raftcache("serve", "--config", str(config), *members)
    assert result.returncode == 1
    assert b"chmod 6" in result.stderr and b"sesame" not in result.stderr


@pytest.mark.integration
def test_version_flag_prints_version() -> None:
    from raftcache import __version__

    assert raftcache("--version").stdout.decode() == f"raftcache {__version__}\n"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("members", "n1={taken}/{free}", "members or peer_bind: cannot listen on {taken}: Address"),
        ("members", "n1={free}/192.0.2.1:80", "members or http_bind: cannot listen"),
        ("address", "{free}/{taken}", "address or http_bind: cannot listen"),
        ("peer_bind", "{taken}", "peer_bind: cannot listen"),
        ("resp_bind", "{free}", "resp_bind: cannot listen"),
        ("memcached_bind", "unix:/no/file", "memcached_bind: cannot listen on unix:/no/file: No"),
        ("http_bind", "a..b:80", "http_bind: invalid value"),
        ("address", "a..b:80/{free}", "address: invalid value"),
        ("audit_log", "/no/file", "audit_log: cannot open /no/file: No such file"),
        ("users_file", "/", "users_file: /: Is a directory"),
        ("password_file", "/dev/null", "password_file: /dev/null: the file is empty"),
        ("secret_file", "/no/file", "secret_file: /no/file"),
    ],
)
async def test_startup_error_names_setting(name: str, value: str, error: str) -> None:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        taken, free, http = (f"127.0.0.1:{each.getsockname()[1]}" for each in sockets)
        for each in sockets[1:]:
            each.close()
        flags = {"node": "n1", "memory": "1", "allow_unauthenticated": "1"}
        flags |= {"members": f"n1={free}/{http}", name: value.format(taken=taken, free=free)}
        with pytest.raises((OSError, SettingsError), match=f"^{error.format(taken=taken)}"):
            await process.run(load(flags), install)


@pytest.mark.integration
def test_serve_reports_unusable_data_dir_without_traceback(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = raftcache(
        *("serve", "--node", "n1", "--members", "n1=127.0.0.1:1/127.0.0.1:2"),
        *("--data-dir", str(tmp_path / "file")),
    )
    assert result.returncode == 1
    assert b"Traceback" not in result.stderr
    assert f"raftcache serve: data_dir: {tmp_path / 'file'}".encode() in result.stderr


PRINT_LIMITS = """
import os, socket
limits = open(f"/proc/{os.environ['RAFTCACHE_PIDS']}/limits").read()
limit = next(line for line in limits.splitlines() if "open files" in line)
host, port = os.environ["RAFTCACHE_RESP"].split(":")
with socket.create_connection((host, int(port)), timeout=10) as connection:
    connection.sendall(b"CONFIG GET maxclients\\r\\n")
    max_clients = connection.recv(100).split()[-1].decode()
print(limit.split()[3], max_clients)
"""


FLOOD = """
import os, socket, sys
names = "RAFTCACHE_URLS", "RAFTCACHE_RESP", "RAFTCACHE_MEMCACHED"
addresses = [tuple(os.environ[name].removeprefix("http://").split(":")) for name in names]
requests = [
    (b"PUT /v1/keys/%d HTTP/1.1\\r\\nHost: a\\r\\nContent-Length: 1\\r\\n\\r\\nx", b" 201 "),
    (b"SET %d b\\r\\n", b"+OK"),
    (b"set %d 0 0 1\\r\\nb\\r\\n", b"STORED"),
]
flooded = int(sys.argv[1])
silent = [socket.create_connection(addresses[flooded], timeout=10) for _ in range(350)]
for connection in silent[::2]:
    connection.sendall(requests[flooded][0][:3])
for number in range(20):
    for address, (request, expected) in zip(addresses, requests):
        with socket.create_connection(address, timeout=10) as connection:
            connection.sendall(request % number)
            reply = connection.recv(1000)
            assert expected in reply, (address, number, reply)
"""


@pytest.mark.integration
@pytest.mark.parametrize("flooded", [0, 1, 2], ids=["http", "redis", "memcached"])
def test_idle_connection_flood_does_not_block_clients(flooded: int) -> None:
    """A flood on one port neither locks out clients nor exhausts the node's file descriptors."""
    demo = [sys.executable, "-m", "raftcache", "demo", "--nodes", "1", "--port", "0"]
    script = shlex.join([sys.executable, "-c", FLOOD, str(flooded)])
    limited = f'ulimit -Sn 400; ulimit -Hn 400; exec {shlex.join(demo)} --run "$INSIDE"'
    result = subprocess.run(
        ["sh", "-c", limited],
        capture_output=True,
        env=clean_environment() | {"INSIDE": script},
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    ("hard", "max_clients", "limit", "effective"),
    [(4096, 1500, 2500, 1500), (4096, 10_000, 4096, 3096), (1024, 10_000, 1024, 512)],
    ids=["enough", "too few", "far too few"],
)
def test_serve_raises_open_file_limit_for_max_clients(
    hard: int, max_clients: int, limit: int, effective: int
) -> None:
    demo = [sys.executable, "-m", "raftcache", "demo", "--nodes", "1", "--memory", "--port", "0"]
    script = shlex.join([sys.executable, "-c", PRINT_LIMITS])
    limited = f'ulimit -Sn 256; ulimit -Hn {hard}; exec {shlex.join(demo)} --run "$INSIDE"'
    result = subprocess.run(
        ["sh", "-c", limited],
        capture_output=True,
        env=clean_environment() | {"INSIDE": script, "RAFTCACHE_MAX_CLIENTS": str(max_clients)},
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == [b"%d" % limit, b"%d" % effective]


async def test_serve_fails_if_own_host_name_does_not_resolve(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(process, "DNS_TIMEOUT_S", 0.0)
    members = "n1=cache-0.cache.invalid:1/127.0.0.1:2"
    settings = load(
        {
            "node": "n1",
            "members": members,
            "memory": True,
            "allow_unauthenticated": True,
            "secret": "s" * 16,
        }
    )
    runtime = AsyncioRuntime()
    with pytest.raises(OSError, match="cannot resolve cache-0"):
        await process._wait_for_dns(settings, runtime, asyncio.Event())
    runtime.close()


@pytest.mark.integration
def test_serve_reads_tuning_from_flags_and_environment() -> None:
    for result in (
        raftcache("serve", "--tuning", "max_wait=x", "--tuning", "other=1"),
        raftcache("serve", RAFTCACHE_TUNING="max_wait=x other=1"),
    ):
        assert result.returncode == 2
        assert b"max_wait: invalid value 'x'" in result.stderr
        assert b"tuning: unknown parameter 'other'" in result.stderr
