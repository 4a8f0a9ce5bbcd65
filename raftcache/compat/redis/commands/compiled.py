"""The handlers of the commands that are written in C (``native/compat/commands.h``)."""

from collections.abc import Sequence

from raftcache.cache.engine import long_replies
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.types.collection import Collection
from raftcache.compat.redis.commands.context import Args
from raftcache.native import core

core.set_command_errors(RedisError, LimitError)


def check_in_c(name: str, argv: Sequence[bytes]) -> Sequence[bytes]:
    """Return the arguments of the command ``name``, or raise ``RedisError`` if they are invalid."""
    core.check_command(name, argv)
    return argv


def run_in_c(name: str, value: Collection, args: Args, argv: Sequence[bytes]) -> core.CommandReply:
    """Run the command ``name`` with the arguments ``argv``, in the context of ``args``."""
    chunk_size = long_replies.CHUNK_ELEMENTS, long_replies.CHUNK_BYTES
    reply = core.run_command(name, value, argv, args.found, args.resp3, args.now_ms, *chunk_size)
    for event in reply.events:
        args.notify(event)
    return reply
