"""Reloading of files that change while a node runs, such as certificates and passwords.

Files are compared by content rather than by modification time, and are reopened by name on every
check. This works whether they are overwritten, renamed, or swapped through symlinks as in
Kubernetes. A change takes effect only when a second read returns the same content, so a file is not
loaded while it is being written. Invalid files are logged and otherwise ignored.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Generic, TypeVar

import structlog

from raftcache.credential_format import parse_credentials
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.runtime.threads import resolve

T = TypeVar("T")
INTERVAL_S: Final = 10.0
SETTLE_DELAY_S: Final = 0.25
"""Delay before changed files are read again to confirm that they are stable."""
NO_FINAL_NEWLINE: Final = (
    "the file does not end with a newline and may be truncated; add one if it is complete"
)

Contents = tuple[bytes | None, ...]
_log: Final = structlog.get_logger()


class UnusableFileError(OSError):
    """A file cannot be read or has invalid content."""


class WatchedFiles(Generic[T]):
    """A ``value`` that is loaded from a set of related files and reloaded when they change.

    Args:
        name: The name of the files in messages, usually the setting that configures them.
        load: Builds the value from each file's content (None if its path is None), or raises
            ``ValueError`` with a message for operators. Reloads run in a thread.
        on_change: Called with each reloaded value.
        check_change: Receives the old and new contents of the files, and raises ``ValueError`` to
            reject the change. It runs in a thread.

    Raises:
        UnusableFileError: The initial load failed.
    """

    def __init__(
        self,
        runtime: Runtime,
        name: str,
        paths: Sequence[Path | None],
        load: Callable[..., T],
        on_change: Callable[[T], object] = lambda value: None,
        interval_s: float = INTERVAL_S,
        *,
        check_change: Callable[[Contents, Contents], None] = lambda old, new: None,
    ) -> None:
        self._check_change = check_change
        self._runtime, self._name, self._paths = runtime, name, paths
        self._load, self._on_change, self._interval_s = load, on_change, interval_s
        self._task: Cancellable | None = None
        self.problem = ""
        """The reason why the current files are invalid, or empty if they are valid."""
        try:
            self._contents = self._read()
            self.value = load(*self._contents)
        except ValueError as error:
            raise UnusableFileError(f"{name}: {error}") from None

    def start(self) -> None:
        if self._task is None:
            self._task = self._runtime.spawn(self._watch(), f"watch {self._name}")

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _read(self) -> Contents:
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
                await self.check()
                self.problem = ""
            except Exception as error:  # no file content may stop the watcher
                if self.problem != (problem := str(error) or type(error).__name__):
                    _log.error(
                        "file reload failed; keeping the previous content",
                        file=self._name,
                        reason=problem,
                    )
                self.problem = problem

    async def check(self) -> None:
        """Reload the files if they have changed. Raises ``ValueError`` if they are unusable."""
        in_thread, seen = self._runtime.in_thread, self._contents
        while (contents := await in_thread(self._read)) != seen:
            seen = contents
            await self._sleep(min(SETTLE_DELAY_S, self._interval_s))
        if contents != self._contents:
            self.value = await in_thread(partial(self._reload, self._contents, contents))
            self._contents = contents
            self._on_change(self.value)
            _log.info("file reloaded", file=self._name)

    def _reload(self, old: Contents, new: Contents) -> T:
        self._check_change(old, new)
        return self._load(*new)

    async def _sleep(self, seconds: float) -> None:
        elapsed: asyncio.Future[None] = self._runtime.future()
        timer = self._runtime.call_later(seconds, resolve, elapsed, (None, None))
        try:
            await elapsed
        finally:
            timer.cancel()


def lines(content: bytes) -> list[bytes]:
    """Return the non-blank lines of a file. Raises ``ValueError`` if there are none."""
    found = parse_credentials(content)
    if not found:
        raise ValueError("the file is empty")
    return found


def check_last_line(before: Contents, after: Contents) -> None:
    """Raise ``ValueError`` if the first file has become empty or its last line may be truncated.

    Kubernetes secrets often lack a final newline, so that alone does not indicate truncation.
    """
    old, new = before[0], after[0]
    if old is None or new is None or old == new:
        return
    last = lines(new)[-1]
    shortened = any(line != last and line.startswith(last) for line in lines(old))
    if not new.endswith(b"\n") and (shortened or old.endswith(b"\n")):
        raise ValueError(NO_FINAL_NEWLINE)
