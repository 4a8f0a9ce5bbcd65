"""Cursor iteration and random sampling for hashes, sets and sorted sets."""

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, Glob
from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.btree import Element
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands import Args
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument

DEFAULT_COUNT: Final = 10
_MATCHED_BYTES: Final = 2
"""Bytes matched per work step, for a pattern with ``?`` or ``[``."""
MAX_MATCHED_BYTES: Final = 160_000
"""Limits the input to a pattern with ``?`` or ``[``, because matching cannot be interrupted."""
_COMPILE_STEPS: Final = 16
"""Cost of compiling one byte of a glob pattern."""
_ONLY_IN: Final = {b"NOVALUES": "hscan", b"NOSCORES": "zscan"}


class ScanOptions(NamedTuple):
    """The options of ``HSCAN``, ``SSCAN`` and ``ZSCAN``."""

    pattern: bytes = b"*"
    limit: int = DEFAULT_COUNT
    """The ``COUNT`` option."""
    members_only: bool = False
    """The ``NOVALUES`` or ``NOSCORES`` option."""


def cursor_argument(text: bytes) -> int:
    """Parse a cursor like ``strtoul``: an empty string is 0, and negative numbers wrap."""
    number = int(text or b"0") if re.fullmatch(rb"([+-]?[0-9]{1,20})?", text) else 2**64
    if abs(number) >= 2**64:
        raise RedisError("ERR invalid cursor")
    return number % 2**64


def pattern_argument(pattern: bytes) -> bytes:
    if len(pattern) > MAX_PATTERN_BYTES:
        raise LimitError(
            f"ERR pattern of {len(pattern)} bytes exceeds the limit of {MAX_PATTERN_BYTES}"
        )
    return pattern


def scan_options(args: Args) -> ScanOptions:
    """Parse the options after the cursor. As in Redis, they are ignored if the key is missing."""
    parsed = ScanOptions()
    rest = iter(args[1:] if args.found else ())
    for option in map(bytes.upper, rest):
        if option in _ONLY_IN:
            if args.name != _ONLY_IN[option]:
                where = _ONLY_IN[option].upper()
                raise RedisError(f"ERR {option.decode()} option can only be used in {where}")
            parsed = parsed._replace(members_only=True)
        elif (value := next(rest, None)) is None:
            raise RedisError(SYNTAX)
        elif option == b"MATCH":
            parsed = parsed._replace(pattern=pattern_argument(value))
        elif option == b"COUNT" and (count := integer_argument(value)) > 0:
            parsed = parsed._replace(limit=count)
        else:
            raise RedisError(SYNTAX)
    return parsed


def filter_matching(found: list[Element], pattern: bytes) -> list[Element]:
    """Return the elements whose member matches the glob ``pattern``."""
    if pattern == b"*":
        return found
    if b"?" in pattern or b"[" in pattern:
        size = sum(len(member) for member, _ in found)
        if size > MAX_MATCHED_BYTES:
            raise LimitError(
                f"ERR a pattern with ? or [ cannot be matched against more than {MAX_MATCHED_BYTES}"
                " bytes at once; use only * in the pattern"
            )
        charge(size // _MATCHED_BYTES, 0)
    # A cached pattern is charged too, because caches differ between replicas.
    stars = pattern.count(b"*")
    charge(_COMPILE_STEPS * len(pattern) + sum(1 + min(stars, len(x)) for x, _ in found), 0)
    matches = Glob(pattern).matches
    return [each for each in found if matches(each[0])]


MAX_REPEATED: Final = 1024 * 1024
"""Limits a negative count, which repeats members and so is not bounded by the collection."""


def parse_random_count(args: Sequence[bytes], option: bytes = b"") -> tuple[int | None, bool]:
    """Parse ``[count [option]]`` into the count, if any, and whether ``option`` was given."""
    if not args:
        return None, False
    count = integer_argument(args[0])
    if count < -INT64_MAX:
        raise RedisError(
            f"ERR value is out of range, value must between {-INT64_MAX} and {INT64_MAX}"
        )
    if len(args) > 2 or (len(args) == 2 and args[1].upper() != option):
        raise RedisError(SYNTAX)
    if len(args) == 2 and abs(count) > INT64_MAX // 2:
        raise RedisError("ERR value is out of range")
    return count, len(args) == 2


def random_ranks(length: int, count: int, args: Args) -> tuple[int, Iterator[int]]:
    """Return the size of a random sample and its ranks. A negative ``count`` allows repeats."""
    below = args.random.below
    if count >= length or not length:
        return length, iter(range(length))
    if count < -MAX_REPEATED:
        raise LimitError(
            f"ERR a negative count must not be less than -{MAX_REPEATED} (max_repeated_members, a"
            " fixed limit)"
        )
    if count < 0:
        return -count, (below(length) for _ in range(-count))

    def shuffled() -> Iterator[int]:
        """Yield ranks from a Fisher-Yates shuffle that stores only the swapped positions."""
        moved: dict[int, int] = {}
        for index in range(count):
            other = index + below(length - index)
            yield moved.get(other, other)
            moved[other] = moved.get(index, index)

    return count, shuffled()
