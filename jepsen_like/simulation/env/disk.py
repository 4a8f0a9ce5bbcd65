"""A simulated disk that models what a crash preserves, tears or loses.

``SimDisk`` outlives the node's processes. Each process accesses it through its own
``SimSystemCalls``, on top of which the production ``raftcache.runtime.disk.Disk`` runs. The model
is a POSIX file system with a page cache and the weakest guarantees that the standard allows:

- Written data is readable immediately and durable after ``fdatasync``. Killing a process loses no
  data. After a power failure, each unsynced 512-byte sector holds either its old or its new
  contents, and occasionally one holds garbage where the two differ. A resized file has its old
  size, its new size or any size in between.
- Directory entries are durable after an ``fsync`` of the directory. Until then, a power failure may
  undo any subset of creations, renames and deletions, each atomically.
- A sync that runs off the event loop covers only the data written before it started.
- A failed ``fdatasync`` marks its pages clean, so a later successful sync does not cover them
  unless they are rewritten ("fsyncgate"). Subsequent reads may return the old contents.
- ``pwrite`` may perform a short write.
"""

import errno
import itertools
import os
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from jepsen_like.simulation.env.process import Process

SECTOR: Final = 512
HEALTHY_SYNC_S: Final = (0.0002, 0.002)
"""Minimum and maximum sync latency of a healthy disk."""
SHORT_WRITE_PROBABILITY: Final = 0.02
MAX_OPEN_FILES: Final = 30
"""Number of open files above which a node is considered to leak descriptors. It needs about 8."""


@dataclass(slots=True, eq=False)
class _File:
    """The contents and durability state of a file, independent of its path, like an inode."""

    data: bytearray = field(default_factory=bytearray)
    """Contents visible to readers."""
    disk: bytearray = field(default_factory=bytearray)
    """Contents guaranteed to survive a power failure."""
    dirty: dict[int, int] = field(default_factory=dict)
    """Sequence number of the last write to each unsynced sector."""
    lost: set[int] = field(default_factory=set)
    """Sectors that a failed sync marked clean. Later syncs skip them until they are rewritten."""
    resized: int = 0
    """Write sequence number of the last change to the file's size, or 0 if the size is durable."""
    lock: tuple[Process, int] | None = None
    """The process and the descriptor that hold the file lock, if any."""
    failed: bool = False
    """Whether the last sync failed."""

    def copy(self) -> _File:
        dirty = self.dirty.copy()
        lost = self.lost.copy()
        return _File(self.data.copy(), self.disk.copy(), dirty, lost, self.resized)

    def copy_sectors(self, sectors: Collection[int], source: bytearray, target: bytearray) -> None:
        """Copy ``sectors`` from ``source`` to ``target``, extending ``target`` if necessary."""
        if not sectors:
            return
        end = min(len(source), (max(sectors) + 1) * SECTOR)
        target.extend(bytes(max(0, end - len(target))))
        if len(sectors) == max(sectors) - min(sectors) + 1:
            start = min(sectors) * SECTOR
            target[start:end] = source[start:end]
            return
        for sector in sectors:
            start = sector * SECTOR
            chunk = source[start : start + SECTOR]
            target[start : start + len(chunk)] = chunk


class _Directory:
    """A directory. Its entries are stored in the disk's path table."""

    def copy(self) -> _Directory:
        return _Directory()


_Inode = _File | _Directory


@dataclass(frozen=True, slots=True)
class _DirectoryUpdate:
    """An atomic update that unlinks the path ``old`` and links ``node`` at the path ``new``."""

    old: str | None
    new: str | None
    node: _Inode

    @property
    def directory(self) -> str:
        return _parent(self.new or self.old or "/")

    def apply(self, entries: dict[str, _Inode]) -> None:
        if self.old is not None:
            entries.pop(self.old, None)
        if self.new is not None:
            entries[self.new] = self.node


def _parent(path: str) -> str:
    return path.rpartition("/")[0] or "/"


def _error(number: int, path: str = "") -> OSError:
    return OSError(number, os.strerror(number), path or None)


class SimDisk:
    """The file system of one machine, with disk fault injection."""

    def __init__(self, rng: random.Random) -> None:
        self.mapped: dict[str, bytearray] = {}
        """Memory-mapped files. Most faults skip them, since correctness does not depend on them."""
        self.random = rng
        self.entries: dict[str, _Inode] = {"/": _Directory()}
        """Files and directories by path, as visible to processes."""
        self._durable = dict(self.entries)
        self._changes: list[_DirectoryUpdate] = []
        """File creations, renames and deletions that are not durable yet, in order."""
        self._counter = 0  # write sequence number
        self._call_mark: int | None = None
        """The ``mark`` of the running background call (see ``run``), or None."""
        self._countdown = -1
        self._crash: Callable[[], object] = lambda: None
        self._last_match = _File(), 0
        """Where ``is_durable`` last found its data, and starts its next search."""
        self.healthy_sync_seconds = self.sync_seconds = HEALTHY_SYNC_S
        """The normal and the current latency range of a disk call off the event loop."""
        self.buffers_writes = False
        """Whether a write without a sync keeps the normal latency."""
        self.free_bytes: int | None = None
        """Space left before writes fail with ENOSPC, or None for no limit."""
        self.errors: Counter[str] = Counter()
        """Number of upcoming calls that fail with EIO, by system call name."""
        self.tear_next = False
        """Whether the next power failure causes a torn write."""
        self.flaky = 0.0
        """Probability that ``fdatasync`` fails with EIO.

        The probability is 20 times lower for the most recently synced file, so failures mostly hit
        new and rarely written files. This fault never affects two consecutive syncs of one file.
        """
        self.failures = 0
        """Number of system calls that failed with EIO."""
        self.removals = 0
        """Number of times that a file was renamed or deleted."""
        self.before_change: Callable[[], None] = lambda: None

    # -- hooks for every system call

    def maybe_fail(self, call: str) -> None:
        """Raise the injected error for the system call ``call``, if one is pending."""
        if self.errors and self.errors[call] > 0:
            self.errors[call] -= 1
            self.failures += 1
            raise _error(errno.EIO)

    def change(self) -> None:
        """Call ``before_change`` and advance ``crash_after``, which may crash the process."""
        self.before_change()
        if self._countdown >= 0:
            self._countdown -= 1
            if self._countdown < 0:
                self._crash()

    def crash_after(self, changes: int, crash: Callable[[], object]) -> None:
        """Call ``crash`` in place of the modification after the next ``changes``. -1 cancels."""
        self._countdown = changes
        self._crash = crash

    # -- directory entries

    def file(self, path: str) -> _File:
        """Return the file at ``path``, or raise ``OSError`` if there is none."""
        node = self.entries.get(path)
        if node is None:
            raise _error(errno.ENOENT, path)
        if isinstance(node, _Directory):
            raise _error(errno.EISDIR, path)
        return node

    def change_entry(self, old: str | None, new: str | None, node: _Inode) -> None:
        """Rename ``node``. It is created if ``old`` is None, and deleted if ``new`` is None."""
        if new is not None:
            directory = self.entries.get(_parent(new))
            if not isinstance(directory, _Directory):
                raise _error(errno.ENOENT if directory is None else errno.ENOTDIR, new)
        replaced = self.entries.get(new or old or "")
        if isinstance(replaced, _File) and self.free_bytes is not None:
            self.free_bytes += len(replaced.data)
        self.removals += old is not None
        change = _DirectoryUpdate(old, new, node)
        change.apply(self.entries)
        self._changes.append(change)

    def sync_directory(self, directory: str) -> None:
        pending, self._changes = self._changes, []
        for change in pending:
            if change.directory == directory:
                change.apply(self._durable)
            else:
                self._changes.append(change)

    # -- file contents

    def write(self, file: _File, data: memoryview, offset: int) -> int:
        """Write ``data``, or only a prefix of it, and return the number of bytes written."""
        size = len(data)
        if size > 1 and self.random.random() < SHORT_WRITE_PROBABILITY:
            size = self.random.randrange(1, size)
        growth = offset + size - len(file.data)
        if growth > 0:
            if self.free_bytes is not None and growth > self.free_bytes:
                size -= growth - self.free_bytes
                growth = self.free_bytes
                if size <= 0:
                    raise _error(errno.ENOSPC)
            self._grow(file, growth)
        file.data[offset : offset + size] = data[:size]
        sectors = range(offset // SECTOR, (offset + size - 1) // SECTOR + 1)
        file.dirty.update(dict.fromkeys(sectors, self._next_write_number()))
        if file.lost:
            file.lost.difference_update(sectors)
        return size

    def _next_write_number(self) -> int:
        self._counter += 1
        return self._counter if self._call_mark is None else self._call_mark

    def resize(self, file: _File, size: int) -> None:
        """Truncate a file or extend it with zeros."""
        growth = size - len(file.data)
        if self.free_bytes is not None and growth > self.free_bytes:
            raise _error(errno.ENOSPC)
        self._grow(file, growth)

    def _grow(self, file: _File, growth: int) -> None:
        if growth:
            file.data.extend(bytes(max(0, growth)))
            del file.data[len(file.data) + min(0, growth) :]
            file.resized = self._next_write_number()
        if self.free_bytes is not None:
            self.free_bytes -= growth

    def sync(self, file: _File) -> None:
        """Make the data of ``file`` durable, as ``fdatasync`` does."""
        covered = self._covered(file)
        file.failed = False
        if file.resized and (self._call_mark is None or file.resized <= self._call_mark):
            file.disk.extend(file.data[len(file.disk) :])
            del file.disk[len(file.data) :]
            file.resized = 0
        file.copy_sectors(covered, file.data, file.disk)
        for sector in covered:
            del file.dirty[sector]

    def fail_sync(self, file: _File) -> None:
        """Mark the unsynced sectors as clean without making them durable."""
        covered = self._covered(file)
        file.failed = True
        file.lost.update(covered)
        for sector in covered:
            del file.dirty[sector]
        if self.random.random() < 0.5:
            # The pages are evicted from the cache, so readers see the on-disk contents.
            before = bytearray(file.disk)
            before.extend(bytes(max(0, len(file.data) - len(before))))
            file.copy_sectors(covered, before, file.data)

    def _covered(self, file: _File) -> list[int]:
        """Return the unsynced sectors of ``file`` that a sync issued now would make durable."""
        mark = self._call_mark
        if mark is None:
            return list(file.dirty)
        return [sector for sector, number in file.dirty.items() if number <= mark]

    # -- blocking calls off the event loop

    def mark(self) -> int:
        """Return the last write's sequence number. Call this when submitting a call to ``run``."""
        return self._counter

    def run(self, mark: int, function: Callable[[], Any]) -> Any:
        """Execute a background call. Its syncs cover its own writes and those up to ``mark``."""
        self._call_mark = mark
        try:
            return function()
        finally:
            self._call_mark = None

    @property
    def in_blocking_call(self) -> bool:
        """Whether a background call is running. It modifies the disk even after a crash."""
        return self._call_mark is not None

    def end_blocking_call(self) -> None:
        """Make the remaining system calls of a crashed process's background call ineffective."""
        self._call_mark = None

    def run_interrupted(self, mark: int, function: Callable[[], Any]) -> None:
        """Execute a background call of which all, none or the first few changes take effect."""
        changes = 1 if self.tear_next else self.random.choice((-1, 0, 0, 1, 2, 3, 4, 5))
        self.crash_after(changes, self.end_blocking_call)
        try:
            self.run(mark, function)
        except Exception:  # the process is dead, so errors go unobserved
            pass
        finally:
            self.crash_after(-1, self.end_blocking_call)

    # -- faults

    def heal(self) -> None:
        """Clear all injected faults."""
        self.sync_seconds = self.healthy_sync_seconds
        self.free_bytes = None
        self.flaky = 0.0
        self.errors.clear()
        self.crash_after(-1, lambda: None)

    def power_failure(self) -> None:
        """Discard a random subset of the unsynced state."""
        for change in self._survivors(self._changes):
            change.apply(self._durable)
        self._changes.clear()
        self.entries = {"/": self._durable["/"]}
        for path in sorted(self._durable):
            if _parent(path) in self.entries:
                self.entries[path] = self._durable[path]
        self._durable = dict(self.entries)
        for file in self.entries.values():
            if isinstance(file, _File) and (file.dirty or file.lost or file.resized):
                self._lose_unsynced(file)
        self.tear_next = False

    def _survivors[T](self, items: Sequence[T]) -> Sequence[T]:
        """Randomly choose which unsynced changes in ``items`` survive a power failure."""
        rng = self.random
        if not items:
            return ()
        mode = rng.choice(("none", "all", "first", "some"))
        if mode == "none":
            return ()
        if mode == "all":
            return items
        if mode == "first":
            return items[: rng.randint(0, len(items))]
        return [item for item in items if rng.random() < 0.5]

    def _lose_unsynced(self, file: _File) -> None:
        """Randomly choose a file's size and surviving unsynced sectors after a power failure."""
        rng = self.random
        new = file.data
        old = file.disk
        unsynced = sorted(file.dirty.keys() | file.lost)
        kept = self._survivors(unsynced)
        size = len(new)
        if size != len(old):
            smaller, larger = sorted((len(old), size))
            size = rng.choice((len(old), size, rng.randint(smaller, larger)))
        after = old + bytes(max(0, len(new) - len(old)))
        file.copy_sectors(kept, new, after)
        if unsynced and rng.random() < 0.2:
            # The drive lost power while writing a sector.
            start = rng.choice(unsynced) * SECTOR
            for offset in range(start, min(start + SECTOR, len(new))):
                if offset >= len(old) or new[offset] != old[offset]:
                    after[offset] = rng.getrandbits(8)
        if unsynced and self.tear_next:
            self._tear(rng.choice(unsynced) * SECTOR, new, old, after)
        file.data = after[:size]
        file.disk = after[:size]
        file.dirty.clear()
        file.lost.clear()
        file.resized = 0

    def _tear(self, start: int, new: bytearray, old: bytearray, after: bytearray) -> None:
        """Tear one sector, so that it has a new prefix and an old suffix."""
        end = min(start + SECTOR, len(new))
        differing = [
            offset
            for offset in range(start, end)
            if offset >= len(old) or new[offset] != old[offset]
        ]
        if len(differing) > 1:
            cut = self.random.choice(differing[1:])
            after[start:cut] = new[start:cut]
            after[cut:end] = old[cut:end].ljust(end - cut, b"\0")

    # -- durability queries

    def after_power_failure(self, rng: random.Random) -> SimDisk:
        """Return a copy of this disk as it could be after a power failure now."""
        copies: dict[_Inode, _Inode] = {}

        def copy(node: _Inode) -> _Inode:
            return copies.get(node) or copies.setdefault(node, node.copy())

        disk = SimDisk(rng)
        disk._durable = {path: copy(node) for path, node in self._durable.items()}
        disk._changes = [replace(change, node=copy(change.node)) for change in self._changes]
        disk.tear_next = rng.random() < 0.5
        disk.power_failure()
        return disk

    @property
    def is_rewriting_after_failed_sync(self) -> bool:
        """Whether a file whose last sync failed has been written again."""
        return self.failures > 0 and any(
            isinstance(file, _File) and file.failed and file.dirty for file in self.entries.values()
        )

    def durable_paths(self) -> list[str]:
        """Return the paths of all files that are guaranteed to survive a power failure."""
        return [path for path, node in self._durable.items() if isinstance(node, _File)]

    def is_durable(self, data: bytes) -> bool:
        """Return whether any file is guaranteed to contain ``data`` after a power failure."""
        # The data usually follows shortly after the previous match.
        file, start = self._last_match
        if (offset := file.disk.find(data, start)) >= 0 and file in self._durable.values():
            self._last_match = file, offset
            return True
        for node in self._durable.values():
            if isinstance(node, _File) and (offset := node.disk.find(data)) >= 0:
                self._last_match = node, offset
                return True
        return False

    # -- offline operations

    def contents(self) -> dict[str, bytes]:
        files = sorted(self.entries.items())
        return {path: bytes(file.data) for path, file in files if isinstance(file, _File)}

    def put(self, path: str, data: bytes) -> None:
        """Create or replace a file durably."""
        directory = _parent(path)
        while directory not in self.entries:
            self.entries[directory] = self._durable[directory] = _Directory()
            directory = _parent(directory)
        self.entries[path] = self._durable[path] = _File(bytearray(data), bytearray(data))

    def flip(self, path: str, offset: int, bit: int) -> None:
        """Flip one bit of a file, both on disk and in the page cache."""
        file = self.file(path)
        file.data[offset] ^= 1 << bit
        if offset < len(file.disk):
            file.disk[offset] ^= 1 << bit

    def wipe(self) -> None:
        """Erase the disk, as if the machine had been replaced."""
        self.entries = {"/": _Directory()}
        self._durable = dict(self.entries)
        self._changes.clear()
        self.mapped = {}

    def restore(self, contents: dict[str, bytes]) -> None:
        """Replace all files with ``contents``, which maps each path to the file's data."""
        self.wipe()
        for path, data in contents.items():
            self.put(path, data)


class SimSystemCalls:
    """An implementation of ``raftcache.runtime.disk.SystemCalls`` for one simulated process.

    After the process dies, calls have no effect and writes appear to succeed.
    """

    def __init__(self, disk: SimDisk, process: Process) -> None:
        self._disk = disk
        self._process = process
        self._open: dict[int, tuple[str, _Inode]] = {}
        self._last_synced = 0

    def open_paths(self) -> list[str]:
        """Return the path with which each open descriptor was opened."""
        return [path for path, _ in self._open.values()]

    def _begin_change(self, call: str) -> bool:
        """Inject any pending error or crash, and return whether ``call`` should take effect."""
        disk = self._disk
        process = self._process
        if process.alive or disk.in_blocking_call:
            disk.maybe_fail(call)
            disk.change()
        return process.alive or disk.in_blocking_call

    def _node(self, descriptor: int) -> _Inode:
        found = self._open.get(descriptor)
        if found is None:
            self._report_misuse("used a closed file descriptor")
            raise _error(errno.EBADF)
        return found[1]

    def _file(self, descriptor: int) -> _File:
        node = self._node(descriptor)
        assert isinstance(node, _File)
        return node

    def _report_misuse(self, details: str) -> None:
        if self._process.alive:
            self._process.scheduler.violation(
                "file descriptor misuse", f"{self._process.name} {details}"
            )

    def open(self, path: str, flags: int, /) -> int:
        node = self._disk.entries.get(path)
        if flags & os.O_EXCL or (node is None and flags & os.O_CREAT):
            new: _Inode = _File()
            if self._begin_change("open"):
                if node is not None:
                    raise _error(errno.EEXIST, path)
                self._disk.change_entry(None, path, new)
            node = new
        else:
            self._disk.maybe_fail("open")
            if node is None:
                raise _error(errno.ENOENT, path)
            if isinstance(node, _Directory) and flags != os.O_RDONLY:
                raise _error(errno.EISDIR, path)
        # POSIX assigns the lowest free descriptor, so a recently closed one is reused.
        descriptor = next(number for number in itertools.count(3) if number not in self._open)
        self._open[descriptor] = path, node
        if len(self._open) > MAX_OPEN_FILES:
            self._report_misuse("leaks file descriptors")
        return descriptor

    def close(self, descriptor: int, /) -> None:
        node = self._node(descriptor)
        del self._open[descriptor]
        if isinstance(node, _File) and node.lock == (self._process, descriptor):
            node.lock = None

    def pwrite(self, descriptor: int, data: memoryview, offset: int, /) -> int:
        file = self._file(descriptor)
        return self._disk.write(file, data, offset) if self._begin_change("pwrite") else len(data)

    def posix_fallocate(self, descriptor: int, offset: int, size: int, /) -> None:
        file = self._file(descriptor)
        if self._begin_change("posix_fallocate") and offset + size > len(file.data):
            self._disk.resize(file, offset + size)

    def ftruncate(self, descriptor: int, size: int, /) -> None:
        file = self._file(descriptor)
        if self._begin_change("ftruncate"):
            self._disk.resize(file, size)

    def size(self, descriptor: int, /) -> int:
        return len(self._file(descriptor).data)

    def fdatasync(self, descriptor: int, /) -> None:
        file = self._file(descriptor)
        disk = self._disk
        if disk.flaky and not file.failed:
            same_file = self._last_synced == descriptor
            if disk.random.random() < disk.flaky * (0.05 if same_file else 1.0):
                disk.errors["fdatasync"] = 1
        self._last_synced = descriptor
        try:
            if self._begin_change("fdatasync"):
                self._disk.sync(file)
        except OSError:
            self._disk.fail_sync(file)
            raise

    def fsync(self, descriptor: int, /) -> None:
        self._node(descriptor)
        if self._begin_change("fsync"):
            self._disk.sync_directory(self._open[descriptor][0])

    def flock(self, descriptor: int, /) -> None:
        file = self._file(descriptor)
        holder = self._process, descriptor
        if file.lock not in (None, holder) and file.lock[0].alive:
            raise _error(errno.EAGAIN)
        file.lock = holder

    def rename(self, path: str, new: str, /) -> None:
        if self._begin_change("rename"):
            self._disk.change_entry(path, new, self._disk.file(path))

    def unlink(self, path: str, /) -> None:
        if self._begin_change("unlink"):
            self._disk.change_entry(path, None, self._disk.file(path))

    def mkdir(self, path: str, /) -> None:
        if self._begin_change("mkdir"):
            if path in self._disk.entries:
                raise _error(errno.EEXIST, path)
            self._disk.change_entry(None, path, _Directory())

    def available_bytes(self, path: str, /) -> int:
        return 2**50 if self._disk.free_bytes is None else self._disk.free_bytes

    def listdir(self, path: str, /) -> list[str]:
        self._disk.maybe_fail("listdir")
        directory = self._disk.entries.get(path)
        if not isinstance(directory, _Directory):
            raise _error(errno.ENOENT if directory is None else errno.ENOTDIR, path)
        prefix = path.rstrip("/") + "/"
        names = [entry[len(prefix) :] for entry in self._disk.entries if entry.startswith(prefix)]
        return [name for name in names if name and "/" not in name]

    def read(self, path: str, offset: int = 0, size: int = -1, /) -> bytes:
        self._disk.maybe_fail("read")
        return bytes(self._disk.file(path).data[offset : None if size < 0 else offset + size])

    def map(self, path: str, size: int, /) -> memoryview:
        if len(self._disk.mapped.get(path, b"")) != size:
            self._disk.mapped[path] = bytearray(size)
        return memoryview(self._disk.mapped[path])
