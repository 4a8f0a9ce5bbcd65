"""Where backups are: files, standard input and output, and URLs that ``fsspec`` knows.

What is written gets its name only when it is whole. Until then an earlier backup of that name stays
as it is, also when the process is killed.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import urlsplit

from raftcache.tools.backup.errors import BackupError
from raftcache.tools.errors import UsageError

STANDARD: Final = "-"
_UPLOADS: Final = ("s3", "s3a", "gs", "gcs")
"""Stores in which an object appears when its upload is committed."""
_PART_BYTES: Final = 16 * 1024 * 1024
"""Of an upload, which S3 lets have 10,000."""
_INSTALL: Final = "`pip install s3fs` brings what S3 needs"

Write = Callable[[bytes], object]


def shown(place: str) -> str:
    """The name of a place in messages. The query of a URL may be a secret."""
    return (
        "the backup" if place == STANDARD else place.partition("?")[0] if _is_url(place) else place
    )


def is_stream(place: str) -> bool:
    """Whether what was written there cannot be taken back: it is a pipe, say."""
    if place in (STANDARD, "/dev/stdout"):
        return True
    return not _is_url(place) and os.path.exists(place) and not os.path.isfile(place)


def _is_url(place: str) -> bool:
    return "://" in place


@contextlib.contextmanager
def _explained(place: str) -> Iterator[None]:
    """Errors of the storage as ``BackupError``. Each kind of URL has exceptions of its own."""
    try:
        yield
    except (BackupError, UsageError):
        raise
    except ImportError as error:
        raise BackupError(f"{shown(place)}: {error}; {_INSTALL}") from None
    except Exception as error:
        missing = "No such file" if isinstance(error, FileNotFoundError) else ""
        reason = getattr(error, "strerror", None) or missing or str(error) or type(error).__name__
        query = urlsplit(place).query if _is_url(place) else ""
        raise BackupError(f"{shown(place)}: {reason.replace(query, '')}") from None


def _file_system(url: str) -> tuple[Any, str]:
    if urlsplit(url).password is not None:
        raise UsageError("a URL has no password here: every user can read command lines")
    import fsspec

    system, path = fsspec.core.url_to_fs(url)
    return system, path


def _partial(name: str) -> str:
    """The name of a file until it is whole. No pattern for backups finds it."""
    return f".{name[:200]}.{secrets.token_hex(4)}.partial"


# -- writing


@contextlib.contextmanager
def writing(place: str) -> Iterator[Write]:
    """A function that appends to a new backup. That counts if this context ends without an
    error."""
    if place.startswith(("http://", "https://")):
        raise UsageError("a backup is not written by HTTP; --url says where the cluster is")
    place = place.removeprefix("file://")
    opened = _stream if is_stream(place) else _upload if _is_url(place) else _file
    with contextlib.ExitStack() as stack:
        with _explained(place):
            file = stack.enter_context(opened(place))

        def write(data: bytes) -> None:
            with _explained(place):
                file.write(data)

        yield write
        with _explained(place):
            stack.close()


@contextlib.contextmanager
def _stream(place: str) -> Iterator[IO[bytes]]:
    standard = place == STANDARD
    file = open(sys.stdout.fileno() if standard else place, "wb", closefd=not standard)  # noqa: SIM115
    with _closing(file):
        if file.isatty():
            raise UsageError("a backup is not written to a terminal; name a file")
        yield file


@contextlib.contextmanager
def _closing(file: IO[bytes]) -> Iterator[None]:
    """Close ``file`` at the end. After an error, that one is told, and none of closing."""
    try:
        yield
        file.close()
    finally:
        with contextlib.suppress(OSError):
            file.close()


@contextlib.contextmanager
def _file(place: str) -> Iterator[IO[bytes]]:
    path = Path(place).resolve()
    partial = path.with_name(_partial(path.name))
    file = open(partial, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115
    try:
        with _closing(file):
            yield file
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
    with contextlib.suppress(PermissionError):  # a directory may be for writing only
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


@contextlib.contextmanager
def _upload(url: str) -> Iterator[IO[bytes]]:
    system, path = _file_system(url)
    if url.partition("://")[0] in _UPLOADS:
        file = system.open(path, "wb", block_size=_PART_BYTES, autocommit=False)
        try:
            yield file
            file.close()
            file.commit()
        except BaseException:
            with contextlib.suppress(Exception):
                file.discard()
            file.closed = True  # else it would upload the rest when it is freed
            raise
        return
    directory, slash, name = path.rpartition("/")
    partial = directory + slash + _partial(name)
    try:
        with system.open(partial, "wb") as file:
            yield file
        system.mv(partial, path)
    except BaseException:
        with contextlib.suppress(Exception):
            system.rm(partial)
        raise


# -- reading


class Source:
    """A backup that is open for reading."""

    def __init__(self, place: str, file: IO[bytes]) -> None:
        self._place, self._file = place, file
        self.name = shown(place)

    def read(self, size: int) -> bytes:
        """At most so many bytes; none at the end."""
        with _explained(self._place):
            return self._file.read(size)

    def rewind(self) -> None:
        """Go back to the beginning."""
        with _explained(self._place):
            self._file.seek(0)


@contextlib.contextmanager
def reading(place: str, *, twice: bool) -> Iterator[Source]:
    """The backup at a place. To be read ``twice``, a pipe is copied into a temporary file."""
    with contextlib.ExitStack() as stack:
        with _explained(place):
            if place == STANDARD:
                file: IO[bytes] = sys.stdin.buffer
            elif _is_url(place.removeprefix("file://")):
                system, path = _file_system(place)
                file = stack.enter_context(system.open(path, "rb", block_size=_PART_BYTES))
            else:
                file = stack.enter_context(open(place.removeprefix("file://"), "rb"))
            if twice and (place.startswith(("http://", "https://")) or not file.seekable()):
                copy = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(file, copy, _PART_BYTES)
                file = copy
                file.seek(0)
        yield Source(place, file)
