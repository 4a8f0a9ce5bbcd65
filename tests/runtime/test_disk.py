"""Tests of ``Disk`` on real, failing and simulated system calls, including power failures."""

import errno
import itertools
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.simulation.env.disk import SimDisk, SimSystemCalls
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.runtime.disk import UNLIMITED_BYTES, DataFile, Disk, OperatingSystem

Operation = Callable[[Disk, str], Any]
NEW = b"new content"
OLD = b"old"
SIZE = 5000


def _write(disk: Disk, directory: str) -> DataFile:
    file = disk.open(f"{directory}/old")
    try:
        file.write(NEW, 0)
        file.sync()
    except OSError:
        file.close()
        raise
    return file


OPERATIONS: dict[str, tuple[Operation, dict[str, bytes]]] = {
    "make_directory": (
        lambda disk, directory: disk.make_directory(f"{directory}/one/two"),
        {"old": OLD},
    ),
    "create": (lambda disk, directory: disk.create(f"{directory}/file"), {"old": OLD, "file": b""}),
    "create again": (lambda disk, directory: disk.create(f"{directory}/old"), {"old": b""}),
    "allocate": (
        lambda disk, directory: disk.allocate(f"{directory}/file", SIZE),
        {"old": OLD, "file": bytes(SIZE)},
    ),
    "allocate again": (
        lambda disk, directory: disk.allocate(f"{directory}/old", SIZE),
        {"old": bytes(SIZE)},
    ),
    "rename": (
        lambda disk, directory: disk.rename(f"{directory}/old", f"{directory}/file"),
        {"file": OLD},
    ),
    "replace": (lambda disk, directory: disk.replace(f"{directory}/old", NEW), {"old": NEW}),
    "replace nothing": (
        lambda disk, directory: disk.replace(f"{directory}/file", NEW),
        {"old": OLD, "file": NEW},
    ),
    "write": (_write, {"old": NEW}),
    "delete": (lambda disk, directory: disk.delete(f"{directory}/old"), {}),
    "delete large": (lambda disk, directory: disk.delete_large(f"{directory}/old"), {}),
    "lock": (lambda disk, directory: disk.lock(f"{directory}/old"), {"old": OLD}),
    "read": (lambda disk, directory: disk.read(f"{directory}/old"), {"old": OLD}),
    "list": (lambda disk, directory: disk.list(directory), {"old": OLD}),
}
"""Maps a name to an operation on a directory that contains the file ``old``, and the expected files
afterward.
"""
IN_PLACE = ("allocate again", "write", "delete large")
"""Operations that modify an existing file in place."""
CALLS = (
    *("open", "open", "open", "close", "pwrite", "pwrite", "posix_fallocate", "ftruncate"),
    *("size", "fdatasync", "flock", "rename", "unlink", "mkdir", "listdir", "read", "read"),
)
ATOMIC = ("make_directory", "rename", "replace", "replace nothing", "lock")


class FaultyCalls:
    """Real system calls with fault injection.

    ``inject`` is called with the number, name and arguments of each call. It can raise, or return
    replacement arguments.
    """

    def __init__(self, inject: Callable[[int, str, tuple[Any, ...]], Any]) -> None:
        self.open_files: set[int] = set()
        self.count = 0
        self._inject = inject
        self._system = OperatingSystem()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            number, self.count = self.count, self.count + 1
            if name == "close":
                self.open_files.remove(arguments[0])
                os.close(arguments[0])  # the descriptor is closed even if close fails
                return self._inject(number, name, arguments)
            arguments = self._inject(number, name, arguments) or arguments
            result = getattr(self._system, name)(*arguments)
            if name == "open":
                self.open_files.add(result)
            return result

        return call


def without(*names: str, number: int = errno.EOPNOTSUPP) -> Disk:
    """Return a disk whose file system lacks these calls."""

    def reject(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    calls = OperatingSystem()
    vars(calls).update(dict.fromkeys(names, reject))
    return Disk(calls)


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL])
@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_works_without_optional_calls(name: str, number: int, tmp_path: Path) -> None:
    operation, after = OPERATIONS[name]
    (tmp_path / "old").write_bytes(OLD)
    disk = without("posix_fallocate", "ftruncate", "fsync", "flock", number=number)
    result = operation(disk, str(tmp_path))
    if isinstance(result, DataFile):
        result.close()
    elif name == "lock":
        result()
    assert files_in(tmp_path) == after


def test_space_is_reserved_without_fallocate(tmp_path: Path) -> None:
    disk = without("posix_fallocate")
    disk.allocate(f"{tmp_path}/segment", 2**20, write_zeros=False).close()
    (tmp_path / "mapped").write_bytes(OLD)
    assert disk.map(f"{tmp_path}/mapped", 2**20) == OLD.ljust(2**20, b"\0")
    for path in tmp_path.iterdir():
        with path.open("rb") as file:
            assert os.lseek(file.fileno(), 0, os.SEEK_HOLE) == 2**20


def test_existing_file_is_readable_for_the_emulation_of_fallocate(tmp_path: Path) -> None:
    (tmp_path / "old").write_bytes(OLD)
    file = without().open(f"{tmp_path}/old")
    assert os.pread(file.descriptor, 10, 0) == OLD
    file.close()


def test_unknown_free_space_is_not_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    assert without("available_bytes").available_bytes("/") == UNLIMITED_BYTES
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result([0] * 10))
    assert without().available_bytes("/") == UNLIMITED_BYTES


def test_file_system_that_cannot_sync_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="no write would be durable"):
        without("fdatasync").replace(f"{tmp_path}/file", NEW)


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


@pytest.mark.parametrize("name", OPERATIONS)
def test_syscall_errors_propagate_and_leave_no_partial_file(name: str, tmp_path: Path) -> None:
    operation, after = OPERATIONS[name]
    failed = -1
    while True:
        failed += 1
        error = (errno.EIO, errno.ENOSPC, errno.EINTR)[failed % 3]
        directory = tmp_path / str(failed)
        directory.mkdir()
        (directory / "old").write_bytes(OLD)

        def inject(
            number: int, _: str, __: tuple[Any, ...], failed: int = failed, error: int = error
        ) -> None:
            if number == failed:
                raise OSError(error, os.strerror(error))

        calls = FaultyCalls(inject)
        try:
            operation(Disk(calls), str(directory))
        except OSError as caught:
            assert caught.errno == error
        else:
            assert calls.count <= failed, "swallowed"
            assert files_in(directory) == after
            break
        assert not calls.open_files
        if name not in IN_PLACE:
            found = files_in(directory)
            assert found in ({"old": OLD}, after) or (name == "create again" and not found)
    assert failed >= 1


def test_short_write_is_retried(tmp_path: Path) -> None:
    def inject(_: int, name: str, arguments: tuple[Any, ...]) -> Any:
        return (arguments[0], arguments[1][:3], arguments[2]) if name == "pwrite" else None

    Disk(FaultyCalls(inject)).replace(str(tmp_path / "file"), b"in several pieces")
    assert (tmp_path / "file").read_bytes() == b"in several pieces"


def machine(seed: int) -> tuple[SimDisk, Process, Disk]:
    scheduler = Scheduler(seed)
    disk = SimDisk(scheduler.make_rng("disk"))
    process = Process(scheduler, "n1")
    return disk, process, Disk(SimSystemCalls(disk, process))


@pytest.mark.parametrize("name", [name for name in OPERATIONS if not name.startswith("delete")])
def test_completed_operation_survives_power_failure(name: str) -> None:
    """An interrupted replace or rename leaves either the old or the new state."""
    operation, after = OPERATIONS[name]
    for seed in range(20):
        for changes in itertools.count():
            disk, process, files = machine(seed)
            disk.put("/data/old", OLD)
            disk.crash_after(changes, process.crash)
            try:
                operation(files, "/data")
            except OSError:
                assert not process.alive
            names = [*disk.entries]
            disk.power_failure()
            found = {path.removeprefix("/data/"): data for path, data in disk.contents().items()}
            found.pop("old.tmp", found.pop("file.tmp", None))
            if process.alive:
                assert found == after and sorted(disk.entries) == sorted(names)
                break
            if name in ATOMIC:
                assert found in ({"old": OLD}, after)


@pytest.mark.parametrize("seed", range(20))
def test_simulated_syscalls_match_real_ones(seed: int, tmp_path: Path) -> None:
    """Random calls in any order, even invalid ones, give the same results, errors and contents."""
    rng = random.Random(seed)
    disk, process, files = machine(seed)
    files.make_directory(str(tmp_path))
    systems = (OperatingSystem(), SimSystemCalls(disk, process))
    paths = [str(tmp_path / name) for name in ("a", "b", "c", "d/a", "d/b", "none/a")]
    directories = [str(tmp_path), str(tmp_path / "d")]
    opened: list[tuple[int, int]] = []

    def call_both(name: str, *arguments: Any) -> Any:
        results = []
        for index, system in enumerate(systems):
            system_args = [each[index] if isinstance(each, tuple) else each for each in arguments]
            try:
                results.append(getattr(system, name)(*system_args))
            except OSError as error:
                results.append(errno.errorcode[error.errno or 0])
        if name == "open" and all(isinstance(result, int) for result in results):
            return tuple(results)
        if name == "listdir" and isinstance(results[0], list):
            results = [sorted(result) for result in results]
        assert results[0] == results[1], (name, arguments)
        return None

    for _ in range(300):
        name = rng.choice(CALLS)
        path = rng.choice(directories if name in ("mkdir", "listdir") else paths)
        if name == "open":
            flags = rng.choice((0, os.O_CREAT, os.O_CREAT | os.O_EXCL)) | os.O_WRONLY
            if (descriptor := call_both("open", path, flags)) is not None:
                opened.append(descriptor)
        elif name == "rename":
            call_both("rename", path, rng.choice(paths))
        elif name in ("unlink", "mkdir", "listdir", "read"):
            call_both(name, path)
        elif opened:
            descriptor = rng.choice(opened)
            if name == "close":
                opened.remove(descriptor)
                call_both("close", descriptor)
            elif name == "pwrite":
                data = rng.randbytes(rng.randrange(1, 1500))
                offset = rng.randrange(3000)
                for system, number in zip(systems, descriptor, strict=True):
                    DataFile(system, number).write(data, offset)
            elif name == "posix_fallocate":
                call_both(name, descriptor, 0, rng.randrange(1, 4000))
            elif name == "ftruncate":
                call_both(name, descriptor, rng.randrange(4000))
            else:
                call_both(name, descriptor)
    for descriptor in opened:
        call_both("close", descriptor)
    assert not process.scheduler.violations
    real = {str(path): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert disk.contents() == real
