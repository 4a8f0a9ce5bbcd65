"""Durable file operations for the storage layer, built on plain system calls.

``Disk`` handles everything that can go wrong between two system calls: short writes, partial
failures, and directory entries that a power failure would undo. This code also runs in the
simulator, which replaces only ``SystemCalls``. ``OperatingSystem`` provides the real calls and
contains no logic.

A file system may lack any call except those that read, write, resize, sync and rename files.
"""

import builtins
import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Callable, Iterator
from typing import Final, Protocol

import structlog

TRUNCATE_STEP_BYTES: Final = 16 * 1024 * 1024
"""On ext4, freeing 300 MB at once stalls all syncs for 0.1-0.2 s, and this much for 0.03 s."""
UNLIMITED_BYTES: Final = 2**62
"""The free space of a file system that does not report it."""
_ZEROS: Final = bytes(1024 * 1024)
_UNSUPPORTED: Final = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL, errno.ENOLCK)


def is_out_of_space(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def _if_supported[*Ts](call: Callable[[*Ts], object], *arguments: *Ts) -> bool:
    """Make a system call, and return whether the file system supports it."""
    try:
        call(*arguments)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


class SystemCalls(Protocol):
    """The POSIX calls that ``Disk`` needs, with the names, arguments and errors of ``os``."""

    def open(self, path: str, flags: int, /) -> int:
        """Open a file or directory. A new file is readable only by its owner."""
        ...

    def close(self, descriptor: int, /) -> None: ...

    def pwrite(self, descriptor: int, data: memoryview, offset: int, /) -> int:
        """Write a prefix of ``data`` and return the number of bytes written."""
        ...

    def posix_fallocate(self, descriptor: int, offset: int, size: int, /) -> None: ...

    def ftruncate(self, descriptor: int, size: int, /) -> None: ...

    def size(self, descriptor: int, /) -> int: ...

    def fdatasync(self, descriptor: int, /) -> None:
        """Make a file's content durable, but not its directory entry."""
        ...

    def fsync(self, descriptor: int, /) -> None:
        """Make a directory's entries durable."""
        ...

    def flock(self, descriptor: int, /) -> None:
        """Lock a file until it is closed. Raise ``BlockingIOError`` if it is already locked."""
        ...

    def rename(self, path: str, new: str, /) -> None: ...

    def unlink(self, path: str, /) -> None: ...

    def mkdir(self, path: str, /) -> None: ...

    def listdir(self, path: str, /) -> list[str]: ...

    def available_bytes(self, path: str, /) -> int: ...

    def read(self, path: str, offset: int = 0, size: int = -1, /) -> bytes:
        """Return up to ``size`` bytes of a file from ``offset``, or by default all of it."""
        ...

    def map(self, path: str, size: int, /) -> memoryview:
        """Map the first ``size`` bytes of a file, creating and allocating it if necessary."""
        ...


class OperatingSystem:
    """The real ``SystemCalls``. Python retries calls that a signal interrupts (EINTR)."""

    def open(self, path: str, flags: int, /) -> int:
        return os.open(path, flags, 0o600)

    def close(self, descriptor: int, /) -> None:
        os.close(descriptor)

    def pwrite(self, descriptor: int, data: memoryview, offset: int, /) -> int:
        return os.pwrite(descriptor, data, offset)

    def posix_fallocate(self, descriptor: int, offset: int, size: int, /) -> None:
        if hasattr(os, "posix_fallocate"):  # not available on macOS
            os.posix_fallocate(descriptor, offset, size)

    def ftruncate(self, descriptor: int, size: int, /) -> None:
        os.ftruncate(descriptor, size)

    def size(self, descriptor: int, /) -> int:
        return os.fstat(descriptor).st_size

    def fdatasync(self, descriptor: int, /) -> None:
        if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
            os.fdatasync(descriptor)
        else:
            self.fsync(descriptor)

    def fsync(self, descriptor: int, /) -> None:
        if hasattr(fcntl, "F_FULLFSYNC"):  # on macOS, fsync does not flush the disk cache
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        else:
            os.fsync(descriptor)

    def flock(self, descriptor: int, /) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def rename(self, path: str, new: str, /) -> None:
        os.rename(path, new)

    def unlink(self, path: str, /) -> None:
        os.unlink(path)

    def mkdir(self, path: str, /) -> None:
        os.mkdir(path)

    def available_bytes(self, path: str, /) -> int:
        usage = os.statvfs(path)
        # FUSE reports a size of 0 if the file system does not implement the call.
        return usage.f_bavail * usage.f_frsize if usage.f_blocks else UNLIMITED_BYTES

    def listdir(self, path: str, /) -> list[str]:
        return os.listdir(path)

    def read(self, path: str, offset: int = 0, size: int = -1, /) -> bytes:
        if size < 0:
            with open(path, "rb") as file:
                return file.read()[offset:]
        # A file object would make twice as many calls, and a thread waits for the GIL after each.
        descriptor = os.open(path, os.O_RDONLY)
        try:
            return os.pread(descriptor, size, offset)
        finally:
            os.close(descriptor)

    def map(self, path: str, size: int, /) -> memoryview:
        descriptor = self.open(path, os.O_RDWR | os.O_CREAT)
        try:
            # A store to a page without allocated space raises SIGBUS when the disk is full.
            DataFile(self, descriptor).resize(size)
            return memoryview(mmap.mmap(descriptor, size))
        finally:
            self.close(descriptor)


class DataFile:
    """An open file. Writes are not durable until ``sync``."""

    __slots__ = ("_calls", "_descriptor")

    def __init__(self, calls: SystemCalls, descriptor: int) -> None:
        self._calls = calls
        self._descriptor = descriptor

    @property
    def descriptor(self) -> int:
        return self._descriptor

    def write_durably(self, data: bytes, offset: int) -> None:
        self.write(data, offset)
        self.sync()

    def write(self, data: bytes, offset: int) -> None:
        """Write all of ``data`` at ``offset``, retrying short writes."""
        view = memoryview(data)
        while view:
            count = self._calls.pwrite(self._descriptor, view, offset)
            view = view[count:]
            offset += count

    def sync(self) -> None:
        if not _if_supported(self._calls.fdatasync, self._descriptor):
            raise OSError(
                errno.EOPNOTSUPP,
                "the file system cannot sync files, so no write would be durable; use another"
                " one, or set memory = true",
            )

    def resize(self, size: int) -> None:
        """Set the file's size and allocate disk space for all of it."""
        calls = self._calls
        if not _if_supported(calls.posix_fallocate, self._descriptor, 0, size):
            self.write_zeros(calls.size(self._descriptor), size)
        if calls.size(self._descriptor) != size:
            calls.ftruncate(self._descriptor, size)

    def write_zeros(self, start: int, end: int) -> None:
        for offset in range(start, end, len(_ZEROS)):
            self.write(_ZEROS[: end - offset], offset)

    def truncate_gradually(self) -> None:
        for size in range(self._calls.size(self._descriptor), 0, -TRUNCATE_STEP_BYTES):
            self._calls.ftruncate(self._descriptor, max(0, size - TRUNCATE_STEP_BYTES))

    def lock(self) -> None:
        """Lock the file until it is closed. Raise ``BlockingIOError`` if it is already locked."""
        self._calls.flock(self._descriptor)

    def close(self) -> None:
        # Invalidate the descriptor, because the system will soon reuse its number.
        descriptor, self._descriptor = self._descriptor, -1
        self._calls.close(descriptor)


class Disk:
    """The file operations that the storage layer needs. All methods raise ``OSError`` on failure.

    ``make_directory``, ``create``, ``allocate``, ``rename`` and ``replace`` return once the
    directory entry is durable. A ``delete`` becomes durable only with the next of these calls in
    the same directory.
    """

    def __init__(self, calls: SystemCalls) -> None:
        self._calls = calls

    def make_directory(self, path: str) -> None:
        """Create a directory and any missing parents, durably.

        An existing directory is synced too, because its creator may have been killed before that.
        """
        try:
            self._calls.mkdir(path)
        except FileExistsError:
            self._sync_directory(path)
            with contextlib.suppress(PermissionError):  # another user created it
                self._sync_entry(path)
        except FileNotFoundError:
            self.make_directory(os.path.dirname(path))
            self.make_directory(path)
        else:
            self._sync_entry(path)

    def list(self, directory: str) -> builtins.list[str]:
        """Return the sorted names in ``directory``."""
        return sorted(self._calls.listdir(directory))

    def read(self, path: str, offset: int = 0, size: int = -1) -> bytes:
        """Return up to ``size`` bytes of a file from ``offset``, or by default all of it."""
        return self._calls.read(path, offset, size)

    def available_bytes(self, path: str) -> int:
        """Return the free space of the file system that contains ``path``."""
        try:
            return self._calls.available_bytes(path)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            return UNLIMITED_BYTES

    def size(self, path: str) -> int:
        with contextlib.closing(self.open(path)) as file:
            return self._calls.size(file.descriptor)

    def map(self, path: str, size: int) -> memoryview:
        """Map ``size`` bytes of a file, creating it zero-filled if it is missing.

        Writes to the mapping survive a process crash, but not necessarily a power failure.
        """
        return self._calls.map(path, size)

    def open(self, path: str) -> DataFile:
        """Open an existing file for writing."""
        return self._open(path, os.O_RDWR)  # glibc's emulation of posix_fallocate reads the file

    def create(self, path: str) -> DataFile:
        """Create an empty file, replacing any existing one. A failure leaves no file behind."""
        file = self._create_exclusive(path)
        with self._cleanup_on_error(file, path):
            self._sync_entry(path)
        return file

    def allocate(self, path: str, size: int, *, write_zeros: bool = True) -> DataFile:
        """Create a durable file of ``size`` zero bytes, replacing any existing content.

        Writes within the file need no additional space and do not change its size. A failure leaves
        no new file behind.

        Args:
            write_zeros: Whether to write the zeros of a new file, instead of only reserving its
                space. This makes later syncs of small writes faster.
        """
        try:
            file = self.open(path)
            new = None
        except FileNotFoundError:
            file = self._create_exclusive(path)
            new = path
        with self._cleanup_on_error(file, new):
            # After a failed ``rename``, an existing file may still have its old name on disk.
            self._sync_entry(path)
            # Reserve all the space first, or fail. Then write zeros, because an fdatasync that
            # converts unwritten extents costs as much as one after an append.
            file.resize(size)
            if write_zeros or new is None:
                file.write_zeros(0, size)
            file.sync()
        return file

    def rename(self, path: str, new: str) -> DataFile:
        """Rename a file durably and open it for writing.

        After a failure, the file may have either its old or its new name.
        """
        file = self.open(path)
        with self._cleanup_on_error(file, None):
            self._calls.rename(path, new)
            self._sync_entry(new)
        return file

    def replace(self, path: str, data: bytes) -> None:
        """Replace a file's content atomically and durably.

        After a failure, the file has either the old or the new content.
        """
        temporary = path + ".tmp"
        file = self._create_exclusive(temporary)
        with self._cleanup_on_error(file, temporary):
            file.write(data, 0)
            file.sync()
            self._calls.rename(temporary, path)
            self._sync_entry(path)
        file.close()

    def delete(self, path: str) -> None:
        """Delete a file if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._calls.unlink(path)

    def delete_large(self, path: str) -> None:
        """Delete a file by truncating it in steps, so that syncs of other files do not stall.

        A crash can leave it partly truncated, so its content must no longer be needed.
        """
        with contextlib.suppress(FileNotFoundError):
            file = self.open(path)
            try:
                _if_supported(file.truncate_gradually)
            finally:
                file.close()
            self._calls.unlink(path)

    def lock(self, path: str) -> Callable[[], None]:
        """Lock ``path`` until the returned function is called or the process exits.

        Raises:
            BlockingIOError: Another process holds the lock.
        """
        file = self._open(path, os.O_RDWR | os.O_CREAT)
        with self._cleanup_on_error(file, None):
            if not _if_supported(file.lock):
                structlog.get_logger().warning(
                    "file system has no locks: never start two processes on this directory",
                    file=path,
                )
        return file.close

    def _open(self, path: str, flags: int) -> DataFile:
        return DataFile(self._calls, self._calls.open(path, flags))

    def _create_exclusive(self, path: str) -> DataFile:
        self.delete(path)
        return self._open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)

    @contextlib.contextmanager
    def _cleanup_on_error(self, file: DataFile, path: str | None) -> Iterator[None]:
        """On ``OSError``, close ``file`` and delete ``path`` if it is given."""
        try:
            yield
        except OSError:
            file.close()
            if path is not None:
                with contextlib.suppress(OSError):  # report the original error
                    self.delete(path)
            raise

    def _sync_entry(self, path: str) -> None:
        """Make the directory entry of ``path`` durable."""
        self._sync_directory(os.path.dirname(path))

    def _sync_directory(self, path: str) -> None:
        descriptor = self._calls.open(path, os.O_RDONLY)
        try:
            _if_supported(self._calls.fsync, descriptor)  # SMB, for example, has no such call
        finally:
            self._calls.close(descriptor)
