"""The C extension ``_core``, which implements the performance-critical paths of a node.

Only this module chooses between C and Python. The extension is required unless
``RAFTCACHE_PURE_PYTHON=1`` is set. ``ENABLED`` reports the choice.
``core`` is the extension, typed by ``_core.pyi``, or ``_disabled`` in pure Python.

The Python implementations define the behavior. They live in higher layers, where each module binds
its public name once, at import time, according to ``ENABLED``.

A *shortcut* is a C function that replaces a Python rule only in common cases. The rule names its
shortcuts, separated by spaces, in a ``native`` argument or comment (docs/development/shortcuts.md).

``checksum`` detects an extension that is older than the C sources of its checkout.

The extension is one translation unit: ``module.c`` defines the module and includes these headers.
Each layer uses only those listed after it, which ``make lint`` checks.

- ``dispatch.h``: the fast path, which turns requests into batches and results into replies.
- ``compat/``: the counterparts of ``raftcache.compat``, which the extension never imports.
  ``resp.h``, ``memcached.h`` and ``script_calls.h`` parse commands; ``fallback.h`` interleaves
  those that Python translates; ``commands.h``, ``bitops.h`` and ``overlay.h`` evaluate them;
  ``queries.h`` serves the reads of collections in a batch;
  ``snapshot_read.h`` reads keys of several groups atomically; ``replies.h`` encodes replies;
  ``lua_watchdog.h`` limits scripts in the node's process, and ``lua_bridge.h`` implements their
  most common calls.
- ``shortcuts/``: the rules that C repeats for speed (see ``cache.engine``). ``http.h`` parses
  common requests; ``machine.h`` runs a batch; ``rules.h`` decides the result of a single-key
  operation on every path; ``apply.h``, ``transaction.h`` and ``sessions.h`` apply operations;
  ``effects.h`` installs effects; ``participant.h`` serves two-phase commit.
- ``batches/``: ``command_batch.h`` and ``results.h`` encode operations and results; ``client.h`` is
  one connection and ``fastpath.h`` the batches of one listener; ``locks.h`` finds operations on
  locked keys, and ``prefixes.h`` writes to near cache keys.
- ``storage/``:

  - Keys (see ``cache.keyspace``): ``table.h``, built from ``entry.h``, ``hashtable.h``,
    ``sorted.h``, ``eviction.h``, ``expiry.h`` and ``snapshots.h``; ``table_type.h`` and
    ``objects.h`` expose it to Python; ``edit.h`` changes a value in place; ``defragment.h`` moves
    entries out of sparse slabs; ``slots.h`` and ``databases.h`` locate a key; ``glob.h`` matches
    patterns.
  - Collections (see ``cache.types``): ``collections.h``, built from ``elements.h`` and ``btree.h``;
    ``packed.h`` stores them in entries; ``journal.h`` records their changes for replication;
    ``meter.h`` measures their CPU cost.
  - ``wal_writer.h``: the thread that writes the WAL (``runtime.threads``).

- ``base/``: the allocators (``slabs.h`` and ``extents.h``), spans, hash functions, MessagePack, and
  limits that the simulator tunes.
"""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Final

from raftcache.common.installation import reinstall_advice
from raftcache.native.checksum import source_checksum

__all__ = ["ENABLED", "core"]

ENABLED: Final = os.environ.get("RAFTCACHE_PURE_PYTHON") != "1"
"""Whether this process uses the C extension."""


def _load_extension() -> ModuleType:
    """Import the extension. Raise ``ImportError`` if it is missing, broken or out of date."""
    root = Path(__file__).parents[2]
    in_checkout = (root / "setup.py").exists()
    try:
        extension = import_module("raftcache.native._core")
        if in_checkout and source_checksum() != extension.SOURCE_CHECKSUM:
            raise ImportError("the C sources have changed since it was built")
    except ImportError as error:
        place = "the checkout " if in_checkout else ""
        raise ImportError(
            f"cannot load the C extension from {place}{root}: {error}.\n"
            f"{reinstall_advice(editable=in_checkout)}\n"
            "Or set RAFTCACHE_PURE_PYTHON=1 to run in pure Python, which is several times slower."
        ) from error
    return extension


if TYPE_CHECKING:
    from raftcache.native import _core as core  # noqa: TID251
elif ENABLED:
    core = _load_extension()
else:
    from raftcache.native import _disabled as core
