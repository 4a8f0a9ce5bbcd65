"""Fuzz target for the RESP parser.

The result must not depend on chunk boundaries, and memory use must be bounded by the input size.
"""

import random
import sys

from raftcache.compat.redis.server.parser import Parser
from raftcache.compat.redis.server.replies import ProtocolError, RedisError

MAX_VALUE_BYTES = 70_000
MAX_COMMAND_BYTES = 100_000


def run(data: bytes) -> None:
    rng = random.Random(data)
    for unauthenticated in (False, True):
        whole = parse_chunks([data], unauthenticated)
        offset = 0
        chunks = []
        while offset < len(data):
            chunks.append(data[offset : offset + rng.choice((1, 7, 50, 500))])
            offset += len(chunks[-1])
        assert parse_chunks(chunks, unauthenticated) == whole


def parse_chunks(chunks: list[bytes], unauthenticated: bool) -> list[list[bytes] | str]:
    """Return the parsed commands, with an error message in place of each rejected one."""
    parser = Parser(MAX_VALUE_BYTES, MAX_COMMAND_BYTES)
    found = list[list[bytes] | str]()
    received = 0
    for chunk in chunks:
        parser.feed(chunk)
        received += len(chunk)
        while parser.has_input:
            try:
                found += parser.commands(unauthenticated)
            except ProtocolError as error:
                return [*found, str(error)]
            except RedisError as error:
                found.append(str(error))
        assert memory_usage(parser) <= 100 * received + 2000
    return found


def memory_usage(parser: Parser) -> int:
    """Return the approximate memory usage of ``parser`` in bytes."""
    values = [getattr(parser, name) for name in dir(parser) if not name.startswith("__")]
    list_items = [each for value in values if isinstance(value, list) for each in value]
    return sum(map(sys.getsizeof, values + list_items))
