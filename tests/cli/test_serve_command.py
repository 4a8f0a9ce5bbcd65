"""``raftcache serve``: its help, and how it refuses."""

from __future__ import annotations

import asyncio
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftcache.cli import process
from raftcache.config import load
from raftcache.config.reference import rows
from raftcache.runtime.effects import AsyncioRuntime
from tests.support.cli.runner import TIMEOUT_S, clean_environment, raftcache


@pytest.mark.integration
def test_help_shows_every_setting_but_secrets() -> None:
    shown = raftcache("serve", "--help", COLUMNS="200").stdout.decode()
    for row in rows():
        assert (row.flag or f"{row.env}") in shown, row.name
    assert "--secret " not in shown and "--password " not in shown
    assert "--until-stdin-closes" not in shown


@pytest.mark.integration
@pytest.mark.parametrize("command", ["", "serve", "demo", "status", "get", "set", "del", "incr"])
def test_every_command_has_help(command: str) -> None:
    done = raftcache(*filter(None, [command]), "--help")
    assert done.returncode == 0
    assert b"Usage: raftcache" in done.stdout


@pytest.mark.integration
def test_wrong_settings_exit_2_with_a_line_for_each(tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text('max_memory = "lots"\n')
    done = raftcache("serve", "--config", str(config), "--groups", "0", RAFTCACHE_POLICY="mru")
    lines = done.stderr.decode().splitlines()
    assert done.returncode == 2
    assert done.stdout == b""
    for start in ("groups: '0'", "policy: 'mru'", "max_memory: 'lots'", "members: not given"):
        assert any(line.startswith(f"raftcache serve: {start}") for line in lines), (start, lines)
    assert all(line.startswith("raftcache serve: ") for line in lines)


@pytest.mark.integration
def test_without_any_settings_it_says_where_to_begin() -> None:
    assert b"`raftcache demo` starts a cluster" in raftcache("serve").stderr


@pytest.mark.integration
def test_secrets_that_others_can_read_are_warned_about_at_start(tmp_path: Path) -> None:
    config = tmp_path / "n1.toml"
    config.write_text('password = "sesame"\ndata_dir = "/dev/null/none"\nnode = "n1"\n')
    config.chmod(0o644)
    members = ("--members", "n1=127.0.0.1:1/127.0.0.1:2")
    done = raftcache("serve", "--config", str(config), *members)
    assert done.returncode == 1
    assert b"chmod 6" in done.stderr and b"sesame" not in done.stderr


@pytest.mark.integration
def test_the_version_is_shown() -> None:
    from raftcache import __version__

    assert raftcache("--version").stdout.decode() == f"raftcache {__version__}\n"


@pytest.mark.integration
def test_an_address_that_is_taken_is_told_without_a_traceback() -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        held.listen()
        taken = f"127.0.0.1:{held.getsockname()[1]}"
        done = raftcache(
            *("serve", "--node", "n1", "--memory"), "--members", f"n1={taken}/127.0.0.1:1"
        )
    assert done.returncode == 1
    assert b"Traceback" not in done.stderr
    assert any(
        line.startswith("raftcache serve: ") and "address already in use" in line.lower()
        for line in done.stderr.decode().splitlines()
    )


@pytest.mark.integration
def test_a_data_directory_that_cannot_be_used_is_told_without_a_traceback(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    done = raftcache(
        *("serve", "--node", "n1", "--members", "n1=127.0.0.1:1/127.0.0.1:2"),
        *("--data-dir", str(tmp_path / "file")),
    )
    assert done.returncode == 1
    assert b"Traceback" not in done.stderr
    assert f"raftcache serve: {tmp_path / 'file'}".encode() in done.stderr


ASK = """
import os, socket
limits = open(f"/proc/{os.environ['RAFTCACHE_PIDS']}/limits").read()
given = next(line for line in limits.splitlines() if "open files" in line)
host, port = os.environ["RAFTCACHE_RESP"].split(":")
with socket.create_connection((host, int(port)), timeout=10) as connection:
    connection.sendall(b"CONFIG GET maxclients\\r\\n")
    told = connection.recv(100).split()[-1].decode()
print(given.split()[3], told)
"""


FLOOD = """
import os, socket, sys
names = "RAFTCACHE_URLS", "RAFTCACHE_RESP", "RAFTCACHE_MEMCACHED"
addresses = [tuple(os.environ[name].removeprefix("http://").split(":")) for name in names]
asks = [
    (b"PUT /v1/keys/%d HTTP/1.1\\r\\nHost: a\\r\\nContent-Length: 1\\r\\n\\r\\nx", b" 201 "),
    (b"SET %d b\\r\\n", b"+OK"),
    (b"set %d 0 0 1\\r\\nb\\r\\n", b"STORED"),
]
flooded = int(sys.argv[1])
silent = [socket.create_connection(addresses[flooded], timeout=10) for _ in range(350)]
for connection in silent[::2]:
    connection.sendall(asks[flooded][0][:3])
for number in range(20):
    for address, (request, expected) in zip(addresses, asks):
        with socket.create_connection(address, timeout=10) as connection:
            connection.sendall(request % number)
            answer = connection.recv(1000)
            assert expected in answer, (address, number, answer)
"""


@pytest.mark.integration
@pytest.mark.parametrize("flooded", [0, 1, 2], ids=["http", "redis", "memcached"])
def test_silent_connections_keep_nobody_out(flooded: int) -> None:
    """Clients of any port, nor the node from its files."""
    demo = [sys.executable, "-m", "raftcache", "demo", "--nodes", "1", "--port", "0"]
    inside = shlex.join([sys.executable, "-c", FLOOD, str(flooded)])
    limited = f'ulimit -Sn 400; ulimit -Hn 400; exec {shlex.join(demo)} --run "$INSIDE"'
    done = subprocess.run(
        ["sh", "-c", limited],
        capture_output=True,
        env=clean_environment() | {"INSIDE": inside},
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    ("hard", "max_clients", "limit", "told"),
    [(4096, 1500, 2500, 1500), (4096, 10_000, 4096, 3096), (1024, 10_000, 1024, 512)],
    ids=["enough", "too few", "hardly any"],
)
def test_a_node_asks_for_the_open_files_that_its_clients_need(
    hard: int, max_clients: int, limit: int, told: int
) -> None:
    demo = [sys.executable, "-m", "raftcache", "demo", "--nodes", "1", "--memory", "--port", "0"]
    inside = shlex.join([sys.executable, "-c", ASK])
    limited = f'ulimit -Sn 256; ulimit -Hn {hard}; exec {shlex.join(demo)} --run "$INSIDE"'
    done = subprocess.run(
        ["sh", "-c", limited],
        capture_output=True,
        env=clean_environment() | {"INSIDE": inside, "RAFTCACHE_MAX_CLIENTS": str(max_clients)},
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == [b"%d" % limit, b"%d" % told]


async def test_a_node_whose_own_name_does_not_exist_ends_with_that_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(process, "OWN_NAMES_S", 0.0)
    members = "n1=cache-0.cache.invalid:1/127.0.0.1:2"
    settings = load(
        {"node": "n1", "members": members, "memory": True, "open": True, "secret": "s" * 16}
    )
    runtime = AsyncioRuntime()
    with pytest.raises(OSError, match="the name cache-0"):
        await process._until_named(settings, runtime, asyncio.Event())
    runtime.close()
