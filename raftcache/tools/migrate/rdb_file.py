"""A ``dump.rdb`` as a living server: only Redis itself reads every version of its format."""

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

from raftcache.runtime.process import child_environment
from raftcache.tools.backup.file import MAGIC
from raftcache.tools.migrate.servers import MOST_DATABASES, Address, RefusedError

PROGRAMS: Final = ("redis-server", "valkey-server")
_PR_SET_PDEATHSIG: Final = 1


@contextlib.contextmanager
def served(file: Path, program: str | None) -> Iterator[Address]:
    """A server that has loaded the file: ``program``, or the first installed one that can. It
    saves nothing, and listens only in a directory of this user's."""
    with contextlib.suppress(OSError), file.open("rb") as opened:
        if opened.read(len(MAGIC)) == MAGIC:
            raise RefusedError("this is a backup of raftcache: `raftcache restore` reads it")
    names = [program] if program else PROGRAMS
    installed = [path for name in names if (path := shutil.which(name))]
    if not installed:
        raise RefusedError(
            f"a server has to read the file, and {' or '.join(names)} is not installed."
            " Install it, or name another with --server"
        )
    failures = []
    for path in installed:
        with tempfile.TemporaryDirectory(prefix="raftcache-import-") as name:
            folder = Path(name)
            with _started(path, file, folder) as process:
                while process.poll() is None and not _answers(folder / "socket"):
                    time.sleep(0.02)
                if process.poll() is None:
                    yield Address(str(folder / "socket"), 0)
                    return
            lines = (folder / "log").read_text(errors="replace").splitlines()
            said = [line.partition(" # ")[2] for line in lines if " # " in line]
            said = [line for line in said if not line.startswith("WARNING")] or lines
            failures.append(f"{path} cannot read the file: {' / '.join(said[-3:])}")
    raise RefusedError("\n".join([*failures, "--server names the program that has written it"]))


@contextlib.contextmanager
def _started(program: str, file: Path, folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    # A server that saved all the same would replace the link, not the file.
    (folder / "dump.rdb").symlink_to(file.absolute())
    settings = {"port": 0, "unixsocket": folder / "socket", "dir": folder, "save": ""}
    settings |= {"appendonly": "no", "databases": MOST_DATABASES}
    arguments = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(
            [program, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=child_environment("PATH"),  # the program may be a wrapper script
            start_new_session=True,  # Ctrl-C is not for it
            preexec_fn=_end_with_parent if sys.platform == "linux" else None,
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def _end_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _answers(path: Path) -> bool:
    """Whether the server listens, and has loaded all."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.connect(str(path))
        probe.sendall(b"DBSIZE\r\n")
        return probe.recv(1) == b":"
    return False
