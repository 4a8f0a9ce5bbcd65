"""The busiest parts of a node in C: the extension ``_core``.

Only this module chooses between C and Python. The extension is required unless
``RAFTCACHE_PURE_PYTHON=1`` is set, or was set during installation. ``ENABLED`` reports the choice.
``core`` is the extension, typed by ``_core.pyi``, or ``_disabled`` in pure Python.

The Python implementations define the behavior. They live in higher layers, where each module binds
its public name once, at import time, according to ``ENABLED``.

- ``installation``: the pure-Python opt-in and the source checksum, shared with ``setup.py``.
- ``module.c``: functions and types as Python sees them; ``table_type.h``: the table.
- ``table.h``: the entries of a group, and the eviction policies (``cache.table``,
  ``cache.eviction``).
- ``order.h``: the order of eviction; ``snapshots.h``: the table as it was when a snapshot began.
- ``deadlines.h``: which entry expires next.
- ``index.h``: the hash table.
- ``entry.h``: one entry.
- ``elements.h`` with ``tree.h``: the container of hashes, lists and the like (``cache.elements``).
- ``blocks.h``: takes and frees memory, and counts its blocks.
- ``hashing.h``: hash functions.
- ``knobs.h``: limits that the simulator makes small.
- ``objects.h``: keys and entries as Python objects.
- ``edit.h``: changes of parts of a value, where it is.
- ``command_batch.h`` with ``msgpack.h``: operations on their way (``cache.command_batch``).
- ``results.h``: what they have led to.
- ``carry_out.h``: what a table does with them (``cache.strings``, ``cache.state_machine``);
  ``transaction.h``: all or none of them (``cache.transaction``).
- ``calls.h``: the usual commands on hashes, lists and the like (``cache.commands``);
  ``collections.h``: their values (``cache.collection``).
- ``client.h``: one connection, and its pipeline under way.
- ``front.h``: the batches of a port's clients.
- ``redis.h``, ``memcached.h``: the usual commands of their clients; ``http.h``: ``GET`` and ``PUT``
  of one key. ``planned.h``: Redis's commands that Python plans among them.
- ``one_moment.h``: Redis's commands that read keys of several groups.
- ``serving.h``: from the bytes of clients to batches, and from results to the bytes of replies.
- ``slots.h``: the group of a key (``cluster.slots``); ``databases.h``: which of Redis's databases
  it is in (``cache.databases``).
- ``values.h``: ``BITOP``, ``BITCOUNT``, and the format of ``DUMP`` (``server.resp.commands``).
- ``writer.h``: the thread that writes the log to disk (``runtime.threads``).
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Final

from raftcache.native import installation

__all__ = ["ENABLED", "core"]

ENABLED: Final = not (
    installation.pure_python_requested() or (installation.DIRECTORY / installation.MARKER).exists()
)
"""Whether this process uses the C extension."""


def _load_extension() -> ModuleType:
    """Import the extension. Raises ``ImportError`` if it is missing, broken or out of date."""
    remedy = (
        "Reinstall raftcache (in a checkout: pip install --editable .), or set"
        f" {installation.OPT_IN}=1 to run in pure Python, which is several times slower."
    )
    try:
        extension = import_module("raftcache.native._core")
    except ImportError as error:
        raise ImportError(f"cannot load the C extension of raftcache: {error}. {remedy}") from error
    in_checkout = (installation.DIRECTORY.parents[1] / "setup.py").exists()
    if in_checkout and getattr(extension, "SOURCE_CHECKSUM", 0) != installation.source_checksum():
        raise ImportError(
            "cannot load the C extension of raftcache: the C sources have changed since"
            f" {extension.__file__} was built. {remedy}"
        )
    return extension


if TYPE_CHECKING:
    from raftcache.native import _core as core  # noqa: TID251
elif ENABLED:
    core = _load_extension()
else:
    from raftcache.native import _disabled as core
