"""Key names that are protected from eviction (see ``docs/concepts/eviction.md``).

``no_evict_prefixes``, to which a node always adds ``lock:``, applies under every policy. The
``cache-*`` policies also protect the names below, which job queues, locks and session stores use by
default. Queues with arbitrary names are lists, streams or sorted sets without a TTL, which
``Cache.is_pinned`` protects by their type.

The built-in names determine which entries a replica evicts, so changing them after a release
requires a new cluster version. Protected keys can cause writes to fail, so a prefix must be
specific to one library or purpose and must not match common words such as ``deadline:`` or
``retry-count:``.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from raftcache.cache.databases import name_of

LOCK_PREFIX: Final = b"lock:"
BUILT_IN_PREFIXES: Final = (
    # Job queues
    b"apscheduler.",
    b"arq:",
    b"asgi",  # Django Channels appends the channel name without a separator
    b"bull:",
    b"_kombu.",  # Celery's bindings
    b"celery-task-meta-",
    b"celery-taskset-meta-",
    b"chord-unlock-",
    b"dramatiq:",
    b"dramatiq-results:",
    b"huey.",
    b"rq:",
    b"stat:failed:",  # Sidekiq
    b"stat:processed:",
    # Locks
    LOCK_PREFIX,
    b"locks:",
    b"locked:",  # cashews
    b"lock-signal:",  # python-redis-lock
    b":1:lock:",  # django-redis
    b"django:@lock:",
    b"_lock",  # dogpile.cache appends the key without a separator
    b"redlock:",  # pottery
    b"nextid:",
    # Sessions
    b"session:",
    b"user-session:",
    b"sess:",  # connect-redis
    b":1:django.contrib.sessions.",
    b"django:@session:",
    b"starsessions.",
    b"_session_id:",  # Rails
    b"rack:session:",
    b"spring:session:",
    b"PHPREDIS_SESSION:",
    b"PHPREDIS_CLUSTER_SESSION:",
    b"memc.sess.",  # PHP's memcached
)
BUILT_IN_NAMES: Final = (
    *(b"unacked", b"unacked_index", b"unacked_mutex"),  # Celery
    *(b"queues", b"schedule", b"retry", b"dead", b"processes"),  # Sidekiq
    *(b"stat:failed", b"stat:processed"),
    *(b"lock", b"session"),
)
"""Whole key names, which as prefixes would also match unrelated keys."""

ByFirstByte = tuple[tuple[bytes, ...], ...]
"""Item n holds the strings that can match a name whose first byte is n (0 for an empty name)."""


def is_lock(key: bytes) -> bool:
    return name_of(key).startswith(LOCK_PREFIX)


class ProtectedKeys:
    """Protected prefixes and names in every database. ``native/shortcuts/apply.c`` reads them."""

    def __init__(self, prefixes: Sequence[bytes], names: Sequence[bytes]) -> None:
        self.prefixes = _by_first_byte(prefixes)
        self.names = _by_first_byte(names)

    def __contains__(self, key: bytes) -> bool:
        name = name_of(key)
        first = name[0] if name else 0
        return name.startswith(self.prefixes[first]) or name in self.names[first]


def _by_first_byte(strings: Sequence[bytes]) -> ByFirstByte:
    return tuple(tuple(s for s in strings if not s or s[0] == first) for first in range(256))


@lru_cache(maxsize=16)
def protected_keys(prefixes: tuple[bytes, ...], *, built_in: bool) -> ProtectedKeys:
    if built_in:
        return ProtectedKeys((*prefixes, *BUILT_IN_PREFIXES), BUILT_IN_NAMES)
    return ProtectedKeys(prefixes, ())
