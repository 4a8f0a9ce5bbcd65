"""Access to a ``dump.rdb`` file through a temporary Redis server.

Only Redis itself can read every version of the RDB format.
"""

import contextlib
import ctypes
import re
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
from raftcache.tools.backup.file import EARLY_MAGIC, MAGIC

PROGRAMS: Final = ("redis-server", "valkey-server")
_PR_SET_PDEATHSIG: Final = 1
_HEADER_BYTES: Final = 512
_AOF_FIELD: Final = re.compile(rb"\xfa(?:\x08aof-base|\x0caof-preamble)\xc0(.)", re.DOTALL)
"""The auxiliary field in the header of an RDB file. It is 1 in the RDB part of an AOF."""
_AOF_TEXT: Final = re.compile(rb"\*\d+\r\n\$|#TS:\d|file .* seq \d")
"""The start of an AOF's commands or of its manifest."""
_AOF_NAME: Final = re.compile(r".*\.(aof|\d+\.base\.rdb)")
"""A replica can reuse the RDB file of a full sync as its base file, so the field is not enough."""


@contextlib.contextmanager
def serve_rdb(file: Path, program: str | None) -> Iterator[RedisAddress]:
    """Start a server that loads ``file``, and yield its address.

    The server is ``program`` or, by default, the first installed entry of ``PROGRAMS`` that can
    load the file. It has persistence disabled and listens only on a Unix socket in a private
    directory.
    """
    check_kind(file)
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


def check_kind(file: Path) -> None:
    """Raise ``MigrationError`` for a file that is known not to be a complete RDB snapshot."""
    start = b""
    with contextlib.suppress(OSError), file.open("rb") as opened:
        start = opened.read(_HEADER_BYTES)
    if start.startswith((MAGIC, EARLY_MAGIC)):
        raise MigrationError("the file is a raftcache backup; use `raftcache restore` instead")
    field = _AOF_FIELD.search(start)
    if (
        (field is not None and field[1] != b"\0")
        or _AOF_TEXT.match(start)
        or _AOF_NAME.fullmatch(file.resolve().name)
        or any(file.glob("*.manifest"))
    ):
        raise MigrationError(
            f"{file} belongs to an append-only file (AOF), whose RDB part lacks all writes since"
            " the last rewrite. Nothing was imported. Start Redis or Valkey with `--appendonly yes`"
            " on a copy of the whole data directory, and run `raftcache import redis://HOST:PORT`"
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
