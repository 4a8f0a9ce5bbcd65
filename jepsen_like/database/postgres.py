"""A temporary PostgreSQL server on a free port."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import psycopg

from jepsen_like.database.programs import ProgramError, command, run
from raftcache.testing.ports import HOST, free_ports

USER: Final = "nobody" if os.geteuid() == 0 else None
"""The user that runs the servers, which reject root."""
PASSWORD: Final = secrets.token_hex()
START_TIMEOUT_S: Final = 60.0


@contextmanager
def postgres(**settings: object) -> Iterator[str]:
    """Run an empty server with ``settings``, and yield its URL."""
    with server_directory() as directory:
        (password := directory / "password").write_text(PASSWORD)
        password.chmod(0o644)
        options = ["--username=postgres", "--auth=scram-sha-256", f"--pwfile={password}"]
        options += ["--no-sync", "--no-locale", "--encoding=UTF8"]
        run(*command("initdb"), *options, directory / "data", user=USER)
        with serve_data(directory / "data", **settings) as url:
            yield url


@contextmanager
def server_directory() -> Iterator[Path]:
    """Yield a temporary directory that only the servers' user can access."""
    with tempfile.TemporaryDirectory(prefix="raftcache-postgres-") as directory:
        if USER:
            shutil.chown(directory, USER)
        yield Path(directory)


@contextmanager
def serve_data(data: Path, **settings: object) -> Iterator[str]:
    """Run a server on an existing data directory, and yield its URL."""
    (port,) = free_ports(1)
    settings |= {"listen_addresses": HOST, "port": port, "unix_socket_directories": ""}
    options = [f"--{name}={value}" for name, value in settings.items()]
    with serve([*command("postgres"), "-D", str(data), *options], port) as url:
        yield url


@contextmanager
def serve(arguments: list[str], port: int) -> Iterator[str]:
    """Run PostgreSQL or PgBouncer, and yield its URL once it accepts connections on ``port``."""
    url = f"postgresql://postgres:{PASSWORD}@{HOST}:{port}/postgres"
    if shutil.which("setpriv"):
        arguments = ["setpriv", "--pdeathsig", "QUIT", *arguments]
    with tempfile.TemporaryFile("a+") as log:
        server = subprocess.Popen(
            arguments,
            user=USER,
            cwd="/",
            stderr=log,
            start_new_session=True,
            # A shell's background job ignores SIGQUIT, and PgBouncer would inherit that.
            preexec_fn=lambda: signal.signal(signal.SIGQUIT, signal.SIG_DFL),
        )
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while not _accepts_connections(url):
                if server.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    raise ProgramError(f"the database failed to start:\n{log.read()[-1000:]}")
                time.sleep(0.05)
            yield url
        finally:
            server.send_signal(signal.SIGQUIT)
            server.wait()


def _accepts_connections(url: str) -> bool:
    try:
        psycopg.connect(url).close()
    except psycopg.OperationalError:
        return False
    return True
