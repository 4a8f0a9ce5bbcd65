"""The thread that responds to peers while the main thread is blocked by loading the data."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Final

from raftcache.config import Settings
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.raft.transport.loading import LoadingResponder
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import UnusableFileError

DELAY_S: Final = 0.5
"""A node that loads faster never responds."""
POLL_S: Final = 0.05
STALL_S: Final = 60.0
MIN_PROGRESS_S: Final = 0.01
"""A load that uses less CPU time in ``STALL_S``, as on a hung disk, must not block the peers."""


@contextlib.contextmanager
def responding_to_peers(settings: Settings) -> Iterator[None]:
    """Report to peers that this node is loading. The peer port is free again at the exit."""
    loaded = threading.Event()

    def respond() -> None:
        if not loaded.wait(DELAY_S):
            with contextlib.suppress(UnusableFileError):  # the main thread reports it
                asyncio.run(_respond(settings, loaded))

    thread = threading.Thread(target=respond, name="loading", daemon=True)
    thread.start()
    try:
        yield
    finally:
        loaded.set()
        thread.join()


async def _respond(settings: Settings, loaded: threading.Event) -> None:
    with contextlib.closing(AsyncioRuntime()) as runtime:
        tls = NodeCredentials(runtime, settings, lambda _: None).tls
        responder = LoadingResponder(
            runtime, settings.node, settings.cluster, tls, settings.slack_s
        )
        progress = _Progress()
        while not loaded.is_set():
            # The node's own name may not resolve yet. The main thread reports lasting errors.
            with contextlib.suppress(OSError):
                if progress.continues():
                    await runtime.resolve(*settings.peer_listen)
                    with await responder.listen(*settings.peer_listen):
                        while progress.continues() and not loaded.is_set():  # noqa: ASYNC110
                            await asyncio.sleep(POLL_S)
            loaded.wait(DELAY_S)
        await asyncio.sleep(0)  # lets the aborted connections close


class _Progress:
    """A monitor of the CPU time of the other threads."""

    def __init__(self) -> None:
        self._cpu_s = 0.0
        self._advanced_at = time.monotonic()

    def continues(self) -> bool:
        cpu_s = time.process_time() - time.thread_time()
        if cpu_s > self._cpu_s + MIN_PROGRESS_S:
            self._cpu_s = cpu_s
            self._advanced_at = time.monotonic()
        return time.monotonic() < self._advanced_at + STALL_S
