"""The C extension ``_core``, which implements the performance-critical paths of a node.

Only this module chooses between C and Python. The extension is required unless
``RAFTCACHE_PURE_PYTHON=1`` is set, or was set during installation. ``ENABLED`` reports the choice.
``core`` is the extension, typed by ``_core.pyi``, or ``_disabled`` in pure Python.

The Python implementations define the behavior. They live in higher layers, where each module binds
its public name once, at import time, according to ``ENABLED``.

``installation`` provides the pure-Python opt-in and the source checksum, shared with ``setup.py``.

The extension is one translation unit: ``module.c`` defines the module and includes these headers.

- ``protocol/``: the fast path. ``http.h`` parses common requests; ``dispatch.h`` turns them into
  batches and results into replies; ``client.h`` is one connection and ``fastpath.h`` the batches of
  one listener.
- ``engine/``: ``command_batch.h`` and ``results.h`` encode operations and results; ``apply.h``,
  ``collections.h``, ``transaction.h`` and ``sessions.h`` apply them; ``effects.h`` installs
  effects; ``packed.h`` stores collections in entries; ``participant.h`` and ``locks.h`` serve
  two-phase commit; ``prefixes.h`` finds writes to near cache keys; ``defragment.h`` moves entries
  out of sparse slabs; ``table_type.h`` exposes the table to Python. See ``cache.engine``.
- ``keyspace/``: ``table.h``, built from ``entry.h``, ``hashtable.h``, ``sorted.h``, ``eviction.h``,
  ``expiry.h`` and ``snapshots.h``; ``edit.h`` changes a value in place; ``objects.h`` converts
  entries to Python objects; ``slots.h`` and ``databases.h`` locate a key; ``glob.h``
  matches patterns. See
  ``cache.keyspace``.
- ``types/``: ``elements.h`` and ``btree.h`` store collections (see ``cache.types.btree``);
  ``journal.h`` records their changes for replication; ``meter.h`` measures their CPU cost.
- ``base/``: memory allocation, hash functions, MessagePack, and limits that the simulator tunes.
- ``wal_writer.h``: the thread that writes the WAL (``runtime.threads``).
- ``compat/``: the counterparts of ``raftcache.compat``, which the extension never imports.
  ``resp.h``, ``memcached.h`` and ``script_calls.h`` parse commands; ``fallback.h`` interleaves
  those that Python translates; ``commands.h``, ``bitops.h`` and ``overlay.h`` evaluate them;
  ``snapshot_read.h`` reads keys of several groups atomically; ``replies.h`` encodes replies;
  ``lua_watchdog.h`` limits scripts in the node's process, and ``lua_bridge.h`` implements their
  most common calls.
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
    """Import the extension. Raise ``ImportError`` if it is missing, broken or out of date."""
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
