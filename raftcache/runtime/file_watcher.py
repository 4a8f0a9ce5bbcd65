"""Reloading of files that change while a node runs, such as certificates and passwords.

Files are compared by content rather than by modification time, and are reopened by name on every
check. This works whether they are overwritten, renamed, or swapped through symlinks as in
Kubernetes. A change takes effect only when a second read returns the same content, so a file is not
loaded while it is being written. Rejected files cause a warning, and are retried on every check.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final, Literal

import structlog

from raftcache.common.credential_format import credentials_in_file
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.runtime.threads import resolve

INTERVAL_S: Final = 10.0
SETTLE_DELAY_S: Final = 0.25
"""Delay before changed files are read again to confirm that they are stable."""
NO_FINAL_NEWLINE: Final = (
    "the file does not end with a newline and may be truncated; add one if it is complete"
)

Contents = tuple[bytes | None, ...]
WarningKind = Literal["reload", "expiration", "certificate", "authentication"]
Problem = tuple[WarningKind, str]
"""The kind and the message of a warning (see ``cluster.warnings``)."""
_log: Final = structlog.get_logger()


class UnusableFileError(OSError):
    """A file cannot be read or has invalid content."""


class WatchedFiles[T]:
    """A ``value`` that is loaded from a set of related files and reloaded when they change.

    Args:
        name: The name of the files in messages, usually the setting that configures them.
        load: Builds the value from each file's content (None if its path is None), or raises
            ``ValueError`` with a message for operators. Reloads run in a thread.
        on_change: Called with each reloaded value.
        check_change: Receives the old and new contents of the files, and raises ``ValueError`` to
            reject the change. It runs in a thread.
        check_value: The same for the old and new values.
        parts: The indexes of the files that change together, most urgent first. If the files are
            rejected as a whole, the parts that pass without the others still take effect.
        owner: Another watcher, which decides the content of the files that both have.
        confidential: Whether errors may quote a password, so that only the log may show them.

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
        check_value: Callable[[T, T], None] = lambda old, new: None,
        parts: Sequence[Sequence[int]] = ((0,),),
        owner: WatchedFiles[Any] | None = None,
        confidential: bool = False,
    ) -> None:
        self._check_change = check_change
        self._check_value = check_value
        self._parts = parts
        self._confidential = confidential
        self._paths: Sequence[Path | None] = paths
        self._owner = owner if owner and {*paths} & {*owner._paths} - {None} else None
        self._dependent: WatchedFiles[Any] | None = None
        self._runtime = runtime
        self._name = name
        self._load = load
        self._on_change = on_change
        self._interval_s = interval_s
        self._task: Cancellable | None = None
        self.error: ValueError | None = None
        """Why the files on disk are not all in effect."""
        self._rejected = ""
        self._contents: Contents = (None,) * len(paths)
        self._contents, unreadable = self._read()
        if unreadable:
            raise UnusableFileError(f"{name}: {unreadable}")
        try:
            self.value = load(*self._contents)
        except ValueError as error:
            raise UnusableFileError(f"{name}: {error}") from None

    def start(self) -> None:
        if self._owner is not None:
            self._owner._dependent = self
        elif self._task is None:
            self._task = self._runtime.spawn(self._watch(), f"watch {self._name}")

    def stop(self) -> None:
        if self._owner is not None:
            self._owner._dependent = None
        elif self._task is not None:
            self._task.cancel()
            self._task = None

    def problems(self) -> Iterator[Problem]:
        if self.error is not None:
            reason = "see the node's log" if self._confidential else self.error
            yield (
                "reload",
                f"cannot reload {self._rejected} (keeping the previous content): {reason}",
            )

    def _read(self) -> tuple[Contents, str]:
        """Return the contents and any error. A file that cannot be read counts as unchanged."""
        contents = [*self._contents]
        unreadable = ""
        owner = self._owner
        for index, path in enumerate(self._paths):
            if owner is not None and path in owner._paths:
                contents[index] = owner._contents[owner._paths.index(path)]
            elif path is not None:
                try:
                    contents[index] = self._runtime.disk.read(str(path))
                except OSError as error:
                    unreadable = f"{path}: {error.strerror}"
        return tuple(contents), unreadable

    async def _watch(self) -> None:
        while True:
            await self._sleep(self._interval_s)
            await self.poll()

    async def check(self) -> None:
        """Reload the files if they have changed. Raises ``ValueError`` if they are unusable."""
        await self.poll()
        if self.error is not None:
            raise self.error

    async def poll(self) -> None:
        in_thread = self._runtime.in_thread
        seen = (self._contents, "")
        while (read := await in_thread(self._read)) != seen:
            seen = read
            await self._sleep(min(SETTLE_DELAY_S, self._interval_s))
        contents, unreadable = seen
        error = ValueError(unreadable) if unreadable else None
        for candidate in self._candidates(contents):
            try:
                self.value = await in_thread(partial(self._reload, self._contents, candidate))
                self._contents = candidate
                self._on_change(self.value)
            except Exception as failure:  # no file content may stop the watcher
                error = error or (
                    failure if isinstance(failure, ValueError) else ValueError(repr(failure))
                )
            else:
                _log.info("file reloaded", file=self._name)
                break
        if error is not None and str(error) != str(self.error):
            _log.error(
                "file reload failed; keeping the previous content",
                file=self._name,
                reason=str(error),
            )
        files = zip(self._paths, contents, self._contents, strict=True)
        self._rejected = ", ".join(str(x) for x, new, old in files if new != old) or self._name
        self.error = error
        if self._dependent is not None:
            await self._dependent.poll()

    def _candidates(self, new: Contents) -> Iterator[Contents]:
        """Yield ``new`` if it is a change, and then its mixtures with the contents in effect."""
        old = self._contents
        changed = [part for part in self._parts if any(new[x] != old[x] for x in part)]
        for choice in product(*((part, ()) for part in changed)):
            if taken := {index for part in choice for index in part}:
                yield tuple((new if x in taken else old)[x] for x in range(len(old)))

    def _reload(self, old: Contents, new: Contents) -> T:
        self._check_change(old, new)
        value = self._load(*new)
        self._check_value(self.value, value)
        return value

    async def _sleep(self, seconds: float) -> None:
        elapsed: asyncio.Future[None] = self._runtime.future()
        timer = self._runtime.call_later(seconds, resolve, elapsed, (None, None))
        try:
            await elapsed
        finally:
            timer.cancel()


def read_credentials(path: Path | None, content: bytes) -> list[bytes]:
    """Return the credentials in a file. Raises ``ValueError`` if it has none or is ambiguous."""
    found = credentials_in_file(content, path)
    if not found:
        raise ValueError(f"{path}: the file is empty, or has only comments")
    return found


def check_last_line(path: Path | None, before: Contents, after: Contents) -> None:
    """Raise ``ValueError`` if the first file has become invalid or its last line may be truncated.

    Kubernetes secrets often lack a final newline, so that alone does not indicate truncation.
    """
    old, new = before[0], after[0]
    if old is None or new is None or old == new:
        return
    last = read_credentials(path, new)[-1]
    shortened = any(line != last and line.startswith(last) for line in read_credentials(path, old))
    if not new.endswith(b"\n") and (shortened or old.endswith(b"\n")):
        raise ValueError(f"{path}: {NO_FINAL_NEWLINE}")
