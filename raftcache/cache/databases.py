"""The 16 Redis databases (``SELECT``), implemented as key prefixes.

A key in databases 1 to 15 is stored with a prefix that identifies the database. Keys in database 0
have no prefix. HTTP clients address ``user:7`` in database 1 as ``/v1/keys/%00db1:user:7``. The
prefix is excluded from the hash slot, so a key maps to the same group in every database.

Redis and memcached clients of database 0 cannot use keys that start with such a prefix, because
those keys belong to another database.
"""

from typing import Final

DATABASES: Final = 16
PREFIXES: Final = (b"", *(b"\0db%x:" % number for number in range(1, DATABASES)))
_PREFIX_BYTES: Final = len(PREFIXES[1])
_NUMBERS: Final = {prefix: number for number, prefix in enumerate(PREFIXES)}


def database_of(key: bytes) -> int:
    return _NUMBERS.get(key[:_PREFIX_BYTES], 0) if key[:1] == b"\0" else 0


def name_of(key: bytes) -> bytes:
    """Return a stored key without its database prefix, as clients of that database see it."""
    return key[_PREFIX_BYTES:] if database_of(key) else key
