"""raftcache: a strongly consistent distributed cache, built on Raft.

Keys are partitioned across several Raft groups. Each group replicates a deterministic cache
(eviction, TTLs, versions and idempotent writes) through PySyncObj. All writes, and by default all
reads, are linearizable. Eviction and expiration are part of the replicated state.

Applications use ``Client`` or ``AsyncClient``. The "Code layout" page of the documentation
describes the subpackages and the modules ``node`` and ``django``.

PYTEST_DONT_REWRITE: pytest would otherwise warn if this package is imported before its plugin.
"""

from typing import TYPE_CHECKING

__version__ = "0.2.0"

if TYPE_CHECKING:
    from raftcache.client import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Import the client on first use, so that a node does not load it.

        The client exports only classes. Lowercase names are lookups of subpackages.
        """
        if name == "__all__" or name[:1].isupper():
            from raftcache import client  # noqa: PLC0415 (a lazy one would refer to itself)

            if name == "__all__" or name in client.__all__:
                globals()[name] = value = getattr(client, name)
                return value
        raise AttributeError(f"module 'raftcache' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
