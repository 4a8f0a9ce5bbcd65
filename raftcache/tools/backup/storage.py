"""Backup storage: local files, standard streams, and URLs supported by ``fsspec``.

A backup receives its final name only when it is complete. Until then, an existing backup with that
name is left intact, even if the process is killed.
"""

import contextlib
import os
import secrets
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import urlsplit

lazy import fsspec

from raftcache.tools.errors import BackupError, UsageError

STDIO: Final = "-"
_S3_SCHEMES: Final = ("s3", "s3a")
_ATOMIC_UPLOAD_SCHEMES: Final = (*_S3_SCHEMES, "gs", "gcs")
"""Object stores in which an object becomes visible only when its upload is committed."""
_PART_BYTES: Final = 16 * 1024 * 1024
"""Minimum part size for multipart uploads."""
_PLANNED_PARTS: Final = 8000
"""S3 allows 10,000 parts. The rest is for a backup that is larger than expected."""
_INSTALL_HINT: Final = "for S3 support, install raftcache with the extra `s3`"


def display_name(location: str) -> str:
    """Return ``location`` for use in messages, without the URL query, which may be secret."""
    return (
        "the backup"
        if location == STDIO
        else location.partition("?")[0]
        if _is_url(location)
        else location
    )


def is_standard_output(location: str) -> bool:
    """Return whether ``location`` is stdout, in which case nothing else may be printed there."""
    return location in (STDIO, "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1")


def is_stream(location: str) -> bool:
    """Return whether ``location`` is a stream, such as a pipe, whose writes cannot be undone."""
    if is_standard_output(location):
        return True
    return not _is_url(location) and os.path.exists(location) and not os.path.isfile(location)


def _is_url(location: str) -> bool:
    return "://" in location


def _is_s3(location: str) -> bool:
    return _is_url(location) and location.partition("://")[0] in _S3_SCHEMES


@contextlib.contextmanager
def _translate_errors(location: str) -> Iterator[None]:
    """Convert storage errors, whose types depend on the URL scheme, to ``BackupError``."""
    try:
        yield
    except BackupError, UsageError:
        raise
    except ImportError as error:
        raise BackupError(f"{display_name(location)}: {error}; {_INSTALL_HINT}") from None
    except Exception as error:
        missing = "No such file" if isinstance(error, FileNotFoundError) else ""
        reason = getattr(error, "strerror", None) or missing or str(error) or type(error).__name__
        query = urlsplit(location).query if _is_url(location) else ""
        raise BackupError(f"{display_name(location)}: {reason.replace(query, '')}") from None


def _file_system(url: str) -> tuple[Any, str]:
    if urlsplit(url).password is not None:
        raise UsageError("URLs must not contain a password: command lines are visible to all users")
    # Cloudflare R2 rejects parts of unequal size.
    options = {"fixed_upload_size": True} if _is_s3(url) else {}
    filesystem, path = fsspec.core.url_to_fs(url, **options)
    return filesystem, path


def _partial_name(name: str) -> str:
    """Return a hidden name, which shell patterns for finished backups do not match."""
    return f".{name[:200]}.{secrets.token_hex(4)}.partial"


# -- writing


class BackupTarget:
    """A backup opened for writing. Calling it appends data."""

    def __init__(self, location: str, file: Any) -> None:
        self._location = location
        self._file = file

    def expect(self, size: int) -> None:
        """Choose a part size that allows ``size`` bytes. This must precede the first write."""
        if _is_s3(self._location):
            self._file.blocksize = max(_PART_BYTES, size // _PLANNED_PARTS)

    def __call__(self, data: bytes) -> None:
        with _translate_errors(self._location):
            self._file.write(data)


@contextlib.contextmanager
def open_for_writing(location: str) -> Iterator[BackupTarget]:
    """Yield a new backup, which is committed only on success."""
    if location.startswith(("http://", "https://")):
        raise UsageError("cannot write a backup to an HTTP URL; use --url to specify the cluster")
    location = location.removeprefix("file://")
    opener = _open_stream if is_stream(location) else _open_upload if _is_url(location) else _file
    with contextlib.ExitStack() as stack:
        with _translate_errors(location):
            file = stack.enter_context(opener(location))
        yield BackupTarget(location, file)
        with _translate_errors(location):
            stack.close()


@contextlib.contextmanager
def _open_stream(location: str) -> Iterator[IO[bytes]]:
    is_stdout = location == STDIO
    file = open(sys.stdout.fileno() if is_stdout else location, "wb", closefd=not is_stdout)  # noqa: SIM115
    with _closing(file):
        if file.isatty():
            raise UsageError("cannot write a backup to a terminal; specify a file")
        yield file


@contextlib.contextmanager
def _closing(file: IO[bytes]) -> Iterator[None]:
    """Close ``file`` on exit. An error during close never masks an earlier exception."""
    try:
        yield
        file.close()
    finally:
        with contextlib.suppress(OSError):
            file.close()


@contextlib.contextmanager
def _file(location: str) -> Iterator[IO[bytes]]:
    path = Path(location).resolve()
    partial = path.with_name(_partial_name(path.name))
    try:
        file = open(partial, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115
        with _closing(file):
            yield file
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
    with contextlib.suppress(PermissionError):  # the directory may be write-only
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


@contextlib.contextmanager
def _open_upload(url: str) -> Iterator[IO[bytes]]:
    filesystem, path = _file_system(url)
    if url.partition("://")[0] in _ATOMIC_UPLOAD_SCHEMES:
        file = filesystem.open(path, "wb", block_size=_PART_BYTES, autocommit=False)
        try:
            yield file
            file.close()
            file.commit()
        except BaseException:
            with contextlib.suppress(Exception):
                file.discard()
            file.closed = True  # otherwise its finalizer would upload the remaining data
            raise
        return
    directory, slash, name = path.rpartition("/")
    partial = directory + slash + _partial_name(name)
    try:
        with filesystem.open(partial, "wb") as file:
            yield file
        filesystem.mv(partial, path)
    except BaseException:
        with contextlib.suppress(Exception):
            filesystem.rm(partial)
        raise


# -- reading


class BackupSource:
    """A backup opened for reading."""

    def __init__(self, location: str, file: IO[bytes]) -> None:
        self._location = location
        self._file = file
        self.name = display_name(location)

    def read(self, size: int) -> bytes:
        with _translate_errors(self._location):
            return self._file.read(size)

    def rewind(self) -> None:
        with _translate_errors(self._location):
            self._file.seek(0)


@contextlib.contextmanager
def open_for_reading(location: str, *, seekable: bool) -> Iterator[BackupSource]:
    """Open a backup. With ``seekable``, a pipe or download is first copied to a temporary file."""
    with contextlib.ExitStack() as stack:
        with _translate_errors(location):
            if location == STDIO:
                file: IO[bytes] = sys.stdin.buffer
            elif _is_url(location.removeprefix("file://")):
                filesystem, path = _file_system(location)
                file = stack.enter_context(filesystem.open(path, "rb", block_size=_PART_BYTES))
            else:
                file = stack.enter_context(open(location.removeprefix("file://"), "rb"))
            if seekable and (location.startswith(("http://", "https://")) or not file.seekable()):
                copy = stack.enter_context(tempfile.TemporaryFile())
                shutil.copyfileobj(file, copy, _PART_BYTES)
                file = copy
                file.seek(0)
        yield BackupSource(location, file)
