"""``Disk`` over the real system calls, over failing ones, and over simulated ones that forget."""

from __future__ import annotations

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
from raftcache.runtime.disk import DataFile, Disk, OperatingSystem

Operation = Callable[[Disk, str], Any]
NEW, OLD, SIZE = b"new content", b"old", 5000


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
    "make_directory": (lambda disk, at: disk.make_directory(f"{at}/one/two"), {"old": OLD}),
    "create": (lambda disk, at: disk.create(f"{at}/file"), {"old": OLD, "file": b""}),
    "create again": (lambda disk, at: disk.create(f"{at}/old"), {"old": b""}),
    "allocate": (
        lambda disk, at: disk.allocate(f"{at}/file", SIZE),
        {"old": OLD, "file": bytes(SIZE)},
    ),
    "allocate again": (lambda disk, at: disk.allocate(f"{at}/old", SIZE), {"old": bytes(SIZE)}),
    "rename": (lambda disk, at: disk.rename(f"{at}/old", f"{at}/file"), {"file": OLD}),
    "replace": (lambda disk, at: disk.replace(f"{at}/old", NEW), {"old": NEW}),
    "replace nothing": (
        lambda disk, at: disk.replace(f"{at}/file", NEW),
        {"old": OLD, "file": NEW},
    ),
    "write": (_write, {"old": NEW}),
    "delete": (lambda disk, at: disk.delete(f"{at}/old"), {}),
    "delete large": (lambda disk, at: disk.delete_large(f"{at}/old"), {}),
    "lock": (lambda disk, at: disk.lock(f"{at}/old"), {"old": OLD}),
    "read": (lambda disk, at: disk.read(f"{at}/old"), {"old": OLD}),
    "list": (lambda disk, at: disk.list(at), {"old": OLD}),
}
"""Name -> what is done in a directory with the file ``old``, and the files that it leaves there."""
IN_PLACE = ("allocate again", "write", "delete large")
"""These change the content of a file that exists."""
CALLS = (
    *("open", "open", "open", "close", "pwrite", "pwrite", "posix_fallocate", "ftruncate"),
    *("size", "fdatasync", "flock", "rename", "unlink", "mkdir", "listdir", "read", "read"),
)
ATOMIC = ("make_directory", "rename", "replace", "replace nothing", "lock")


class Watched:
    """Real system calls. ``spoil`` is called with the number, the name and the arguments of each;
    what it returns is done instead."""

    def __init__(self, spoil: Callable[[int, str, tuple[Any, ...]], Any]) -> None:
        self.open_files: set[int] = set()
        self.count = 0
        self._spoil = spoil
        self._system = OperatingSystem()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            number, self.count = self.count, self.count + 1
            if name == "close":
                self.open_files.remove(arguments[0])
                os.close(arguments[0])  # also when an error is reported
                return self._spoil(number, name, arguments)
            arguments = self._spoil(number, name, arguments) or arguments
            result = getattr(self._system, name)(*arguments)
            if name == "open":
                self.open_files.add(result)
            return result

        return call


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_error_of_any_system_call_reaches_the_caller_and_leaves_no_half_made_file(
    name: str, tmp_path: Path
) -> None:
    operation, after = OPERATIONS[name]
    failed = -1
    while True:
        failed += 1
        error = (errno.EIO, errno.ENOSPC, errno.EINTR)[failed % 3]
        directory = tmp_path / str(failed)
        directory.mkdir()
        (directory / "old").write_bytes(OLD)

        def spoil(
            number: int, _: str, __: tuple[Any, ...], failed: int = failed, error: int = error
        ) -> None:
            if number == failed:
                raise OSError(error, os.strerror(error))

        calls = Watched(spoil)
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


def test_a_short_write_is_continued(tmp_path: Path) -> None:
    def spoil(_: int, name: str, arguments: tuple[Any, ...]) -> Any:
        return (arguments[0], arguments[1][:3], arguments[2]) if name == "pwrite" else None

    Disk(Watched(spoil)).replace(str(tmp_path / "file"), b"in several pieces")
    assert (tmp_path / "file").read_bytes() == b"in several pieces"


def machine(seed: int) -> tuple[SimDisk, Process, Disk]:
    scheduler = Scheduler(seed)
    disk, process = SimDisk(scheduler.generator("disk")), Process(scheduler, "n1")
    return disk, process, Disk(SimSystemCalls(disk, process))


@pytest.mark.parametrize("name", [name for name in OPERATIONS if not name.startswith("delete")])
def test_a_power_failure_spares_what_has_returned(name: str) -> None:
    """And before that, what replaces or renames a file leaves it as it was or as it shall be."""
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
def test_simulated_system_calls_answer_as_the_real_ones(seed: int, tmp_path: Path) -> None:
    """Any calls in any order, also senseless ones: the same results, errors and contents."""
    draw = random.Random(seed)
    disk, process, files = machine(seed)
    files.make_directory(str(tmp_path))
    systems = (OperatingSystem(), SimSystemCalls(disk, process))
    paths = [str(tmp_path / name) for name in ("a", "b", "c", "d/a", "d/b", "none/a")]
    directories = [str(tmp_path), str(tmp_path / "d")]
    opened: list[tuple[int, int]] = []

    def both(name: str, *arguments: Any) -> Any:
        results = []
        for index, system in enumerate(systems):
            own = [each[index] if isinstance(each, tuple) else each for each in arguments]
            try:
                results.append(getattr(system, name)(*own))
            except OSError as error:
                results.append(errno.errorcode[error.errno or 0])
        if name == "open" and all(isinstance(result, int) for result in results):
            return tuple(results)
        if name == "listdir" and isinstance(results[0], list):
            results = [sorted(result) for result in results]
        assert results[0] == results[1], (name, arguments)
        return None

    for _ in range(300):
        name = draw.choice(CALLS)
        path = draw.choice(directories if name in ("mkdir", "listdir") else paths)
        if name == "open":
            flags = draw.choice((0, os.O_CREAT, os.O_CREAT | os.O_EXCL)) | os.O_WRONLY
            if (descriptor := both("open", path, flags)) is not None:
                opened.append(descriptor)
        elif name == "rename":
            both("rename", path, draw.choice(paths))
        elif name in ("unlink", "mkdir", "listdir", "read"):
            both(name, path)
        elif opened:
            descriptor = draw.choice(opened)
            if name == "close":
                opened.remove(descriptor)
                both("close", descriptor)
            elif name == "pwrite":
                data, offset = draw.randbytes(draw.randrange(1, 1500)), draw.randrange(3000)
                for system, number in zip(systems, descriptor, strict=True):
                    DataFile(system, number).write(data, offset)
            elif name == "posix_fallocate":
                both(name, descriptor, 0, draw.randrange(1, 4000))
            elif name == "ftruncate":
                both(name, descriptor, draw.randrange(4000))
            else:
                both(name, descriptor)
    for descriptor in opened:
        both("close", descriptor)
    assert not process.scheduler.violations
    real = {str(path): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert disk.contents() == real
