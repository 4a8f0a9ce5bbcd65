"""Background threads, which are real threads even under gevent and eventlet.

A greenlet would stop renewing locks and acknowledging revocations while the application computes
or blocks, and would survive a fork. These threads must wait only through ``unpatched`` modules.
"""

import _thread
import sys
import threading
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any, Final
lazy import logging

_current: Final = threading.local()


def unpatched(module: ModuleType) -> Any:
    """Return a standard module as it was before monkey patching."""
    name = module.__name__
    if originals := getattr(sys.modules.get("gevent.monkey"), "saved", {}).get(name):
        return SimpleNamespace(**vars(module) | originals)
    return sys.modules["eventlet.patcher"].original(name) if _uses_eventlet() else module


def _uses_eventlet() -> bool:
    return bool(getattr(sys.modules.get("eventlet.patcher"), "already_patched", None))


def start_thread(function: Callable[..., object], *args: object) -> None:
    """Call ``function`` in a daemon thread.

    A ``threading.Thread`` can hang if its start is interrupted, and breaks later monkey patching.
    """
    hub = getattr(_current, "hub", None)
    if hub is None and _uses_eventlet():
        logging.getLogger("raftcache.client").addFilter(_log_in_hub)
        hub = sys.modules["eventlet.hubs"].get_hub()

    def main() -> None:
        _current.hub = hub
        function(*args)

    unpatched(_thread).start_new_thread(main, ())


def _log_in_hub(record: Any) -> bool:
    """Pass a record to the application's thread, as eventlet's locks deadlock across threads."""
    if (hub := getattr(_current, "hub", None)) is not None:
        handle = logging.getLogger(record.name).handle
        hub.schedule_call_global(0, sys.modules["eventlet"].spawn_n, handle, record)
    return hub is None
