"""The Redis commands that operate on keys, and the registry of all Redis commands.

Each module in this package holds related commands and is discovered automatically. A command is one
declared function. Clients can then call it directly, in ``MULTI`` and in scripts, and ``COMMAND``
lists it::

    command = partial(CommandSpec, "hash")

    @command("hlen", 2, "readonly fast", Hash, summary="Returns the number of fields in a hash.")
    def hlen(fields: Hash, args: Args) -> int:
        return len(fields)

A declaration that ends with ``.in_c()`` has no Python handler. Its only implementation is in
``native/compat/*_commands.c``, because Python is too slow for it.

The handler's first parameter depends on the command's ``kind``:

- For a ``Collection``, it is the key's value, or an empty collection if the key is missing. A write
  modifies a copy. The engine checks for ``WRONGTYPE`` and stores the copy, or deletes the key if
  the copy is empty.
- For ``bytes``, it is the string, or None if the key is missing. A write returns ``StringUpdate``.
- For ``Keys``, it gives access to all the command's keys. The arguments then start after the
  command name instead of after the key.

These handlers return a ``replies.Reply``. If one raises ``RedisError``, nothing is changed. It must
depend only on its parameters, not on a clock, a random source or set iteration order.
``compat.redis.evaluation.execute`` calls them.

Without a ``kind``, the handler receives the ``Caller`` and all arguments, with the database prefix
added to the keys, and returns a plan. Commands such as ``SET`` use this to submit the operations
that they share with the HTTP and memcached APIs. The commands in ``compat.redis.server`` use it to
access the connection or the node.

Command families: ``keys``, ``strings``, ``lcs``, ``bitmaps``, ``hashes``,
``sets``, ``lists``, ``sorted_sets``, ``streams``, ``geo``, ``hyperloglogs``, ``sort``, ``dump``
with ``rdb`` (its format), and ``blocking`` (one attempt of each blocking command).

They share ``spec`` (the registry), ``arguments`` (validation), ``compiled`` (calls into C),
``context`` (handler inputs), ``replies`` (handler outputs), ``plans`` and ``rendering`` (operations
and the replies to them) and ``sampling`` (cursors and random members).
"""

from importlib import import_module
from pkgutil import iter_modules
from typing import NamedTuple

from raftcache.cache.keyspace.table import Edit
from raftcache.compat.redis.commands.context import Args as Args
from raftcache.compat.redis.commands.context import Expiry as Expiry
from raftcache.compat.redis.commands.context import Keys as Keys
from raftcache.compat.redis.commands.replies import Reply as Reply
from raftcache.compat.redis.commands.spec import COMMANDS_BY_NAME as COMMANDS_BY_NAME
from raftcache.compat.redis.commands.spec import CommandSpec as CommandSpec
from raftcache.compat.redis.commands.spec import operation_for as operation_for


class StringUpdate(NamedTuple):
    """The outcome of a command that writes a string."""

    reply: Reply
    value: bytes | Edit | None
    """The new value, or None to delete the key.

    An ``Edit`` overwrites parts of the string without copying or logging the rest. It keeps the
    expiration, and its ``version`` is ignored.
    """
    expiry: Expiry | None = None
    """The new expiration, or None to keep the current one."""


for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
