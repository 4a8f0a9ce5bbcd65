"""Access to a ``dump.rdb`` file through a temporary Redis server.

Only Redis itself can read every version of the RDB format.
"""

from __future__ import annotations

import contextlib
import ctypes
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftcache.compat.redis.migrate.servers import MAX_DATABASES, MigrationError, RedisAddress
from raftcache.runtime.process import child_environment
from raftcache.tools.backup.file import MAGIC

PROGRAMS: Final = ("redis-server", "valkey-server")
_PR_SET_PDEATHSIG: Final = 1


@contextlib.contextmanager
def serve_rdb(file: Path, program: str | None) -> Iterator[RedisAddress]:
    """Start a server that loads ``file``, and yield its address.

    The server is ``program`` or, by default, the first installed entry of ``PROGRAMS`` that can
    load the file. It has persistence disabled and listens only on a Unix socket in a private
    directory.
    """
    with contextlib.suppress(OSError), file.open("rb") as opened:
        if opened.read(len(MAGIC)) == MAGIC:
            raise MigrationError("the file is a raftcache backup; use `raftcache restore` instead")
    names = [program] if program else PROGRAMS
    installed = [path for name in names if (path := shutil.which(name))]
    if not installed:
        raise MigrationError(
            f"reading an RDB file requires {' or '.join(names)}, which is not installed. Install"
            " it, or specify another server with --server"
        )
    failures = []
    for path in installed:
        with tempfile.TemporaryDirectory(prefix="raftcache-import-") as name:
            directory = Path(name)
            with _run_server(path, file, directory) as process:
                while process.poll() is None and not _is_ready(directory / "socket"):
                    time.sleep(0.02)
                if process.poll() is None:
                    yield RedisAddress(str(directory / "socket"), 0)
                    return
            lines = (directory / "log").read_text(errors="replace").splitlines()
            messages = [line.partition(" # ")[2] for line in lines if " # " in line]
            messages = [line for line in messages if not line.startswith("WARNING")] or lines
            failures.append(f"{path} failed to load the file: {' / '.join(messages[-3:])}")
    raise MigrationError(
        "\n".join([*failures, "use --server to specify the server that wrote the file"])
    )


@contextlib.contextmanager
def _run_server(program: str, file: Path, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    # If the server saves anyway, it replaces the symlink and leaves the original file intact.
    (directory / "dump.rdb").symlink_to(file.absolute())
    settings = {"port": 0, "unixsocket": directory / "socket", "dir": directory, "save": ""}
    settings |= {"appendonly": "no", "databases": MAX_DATABASES}
    arguments = [arg for name, value in settings.items() for arg in (f"--{name}", str(value))]
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(
            [program, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=child_environment("PATH"),  # the program may be a wrapper script
            start_new_session=True,  # do not deliver Ctrl-C to the server
            preexec_fn=_exit_with_parent if sys.platform == "linux" else None,
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def _exit_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _is_ready(path: Path) -> bool:
    """Return whether the server at the Unix socket ``path`` has loaded the file."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.connect(str(path))
        probe.sendall(b"DBSIZE\r\n")
        return probe.recv(1) == b":"
    return False
