"""``Watched``: files that may change while a node runs, such as certificates and passwords.

Their contents are compared, not their dates, and they are opened by name each time: so it makes no
difference whether they are overwritten, renamed, or behind links that are swapped, as by
Kubernetes. A change counts when a second look finds the same, so that nothing is taken that is
just being written. Files that cannot be used change nothing, and are logged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Generic, TypeVar

import structlog

from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.runtime.threads import resolve

T = TypeVar("T")
INTERVAL_S: Final = 10.0
SECOND_LOOK_S: Final = 0.25
"""Time after which files that have changed are read again."""
NO_FINAL_NEWLINE: Final = (
    "the file does not end with a newline and may be truncated; add one if it is complete"
)

_Contents = tuple[bytes | None, ...]
_log: Final = structlog.get_logger()


class UnusableFileError(OSError):
    """A file cannot be read, or does not have what it should."""


class Watched(Generic[T]):
    """The ``value`` that ``load`` makes of some files that belong together.

    ``load`` gets the content of each of ``paths``, ``None`` for a path that is ``None``, and raises
    ``ValueError`` with words for operators. It runs in a thread, but for its first call, which the
    constructor makes; that raises ``UnusableFileError``. ``on_change`` gets every later value.
    ``name`` stands for the files in messages: their setting.

    A writer that stalls or fails leaves a file that is stable but truncated. To reject one,
    ``check_change`` receives the accepted and the new content of the first path before a reload,
    if they differ, and raises ``ValueError``."""

    def __init__(
        self,
        runtime: Runtime,
        name: str,
        paths: Sequence[Path | None],
        load: Callable[..., T],
        on_change: Callable[[T], object] = lambda value: None,
        interval_s: float = INTERVAL_S,
        *,
        check_change: Callable[[bytes, bytes], None] = lambda old, new: None,
    ) -> None:
        self._check_change = check_change
        self._runtime, self._name, self._paths = runtime, name, paths
        self._load, self._on_change, self._interval_s = load, on_change, interval_s
        self._task: Cancellable | None = None
        self.problem = ""
        """Why the files as they are now cannot be used; empty if they can."""
        try:
            self._contents = self._read()
            self.value = load(*self._contents)
        except ValueError as error:
            raise UnusableFileError(f"{name}: {error}") from None

    def start(self) -> None:
        """Look at the files from now on."""
        if self._task is None:
            self._task = self._runtime.spawn(self._watch(), f"watch {self._name}")

    def stop(self) -> None:
        """End what ``start`` has begun."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _read(self) -> _Contents:
        contents: list[bytes | None] = []
        for path in self._paths:
            try:
                contents.append(None if path is None else self._runtime.disk.read(str(path)))
            except OSError as error:
                raise ValueError(f"{path}: {error.strerror}") from None
        return tuple(contents)

    async def _watch(self) -> None:
        while True:
            await self._sleep(self._interval_s)
            try:
                await self.look()
                self.problem = ""
            except Exception as error:  # whatever a file has in it, the next look has to come
                if self.problem != (problem := str(error) or type(error).__name__):
                    _log.error("file not usable, the old one stays", file=self._name, why=problem)
                self.problem = problem

    async def look(self) -> None:
        """Look at the files now. ``ValueError``: they cannot be used."""
        in_thread, seen = self._runtime.in_thread, self._contents
        while (contents := await in_thread(self._read)) != seen:
            seen = contents
            await self._sleep(min(SECOND_LOOK_S, self._interval_s))
        if contents != self._contents:
            self.value = await in_thread(partial(self._reload, self._contents, contents))
            self._contents = contents
            self._on_change(self.value)
            _log.info("file reloaded", file=self._name)

    def _reload(self, old: _Contents, new: _Contents) -> T:
        if old[0] is not None and new[0] is not None and old[0] != new[0]:
            self._check_change(old[0], new[0])
        return self._load(*new)

    async def _sleep(self, seconds: float) -> None:
        over: asyncio.Future[None] = self._runtime.future()
        timer = self._runtime.call_later(seconds, resolve, over, (None, None))
        try:
            await over
        finally:
            timer.cancel()


def lines(content: bytes) -> list[bytes]:
    """The lines of a file of passwords or secrets, without empty ones. ``ValueError`` if there are
    none."""
    found = [line for line in content.splitlines() if line.strip()]
    if not found:
        raise ValueError("the file is empty")
    return found


def check_last_line(old: bytes, new: bytes) -> None:
    """Reject a change that may have truncated the last password or secret of a file.

    Kubernetes secrets often have no final newline, so one is required only if the old content had
    one, or if the last line is the beginning of an old line.

    Raises:
        ValueError: The new content is empty or may be truncated.
    """
    last = lines(new)[-1]
    shortened = any(line != last and line.startswith(last) for line in lines(old))
    if not new.endswith(b"\n") and (shortened or old.endswith(b"\n")):
        raise ValueError(NO_FINAL_NEWLINE)
