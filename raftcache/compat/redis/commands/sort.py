"""The ``SORT`` command for lists, sets and sorted sets.

Patterns (``BY weight_*``, ``GET user:*->name``) refer to undeclared keys that can be in any group.
A ``SORT`` with patterns therefore runs on an ``Overlay``, like a script, even if it only reads.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.btree import keys_between
from raftcache.cache.types.collection import Value
from raftcache.cache.types.hashes import Hash
from raftcache.cache.types.lists import List
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import append_in_runs, paced, release, sort_in_runs
from raftcache.cache.types.sets import Set
from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.compat.redis.commands import Args, Keys
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.context import require_type
from raftcache.compat.redis.commands.replies import Reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.native import core

command = partial(CommandSpec, "generic")

LOOKUP_STEPS: Final = 10
"""Cost of reading one key for a pattern."""

Lookup = Callable[[bytes, bytes], bytes | None]
"""Returns a key's string or, if the second argument is not empty, that hash field."""


@dataclass
class SortOptions:
    descending: bool = False
    alpha: bool = False
    offset: int = 0
    count: int = -1
    by: bytes | None = None
    unsorted: bool = False
    """Whether a ``BY`` pattern had no ``*``, which disables sorting."""
    gets: list[bytes] = field(default_factory=list)
    destination: bytes | None = None

    @classmethod
    def parse(cls, argv: Sequence[bytes], may_store: bool) -> SortOptions:
        """Parse the options after the key."""
        parsed = cls()
        index = 0
        while index < len(argv):
            match [argv[index].upper(), *argv[index + 1 : index + 3]]:
                case [b"ASC" | b"DESC" as order, *_]:
                    parsed.descending = order == b"DESC"
                case [b"ALPHA", *_]:
                    parsed.alpha = True
                case [b"LIMIT", offset, count]:
                    parsed.offset = integer_argument(offset)
                    parsed.count = integer_argument(count)
                    index += 2
                case [b"STORE", name, *_] if may_store:
                    parsed.destination = name
                    index += 1
                case [b"BY", pattern, *_]:
                    parsed.by = pattern
                    index += 1
                    parsed.unsorted |= b"*" not in pattern
                case [b"GET", pattern, *_]:
                    parsed.gets.append(pattern)
                    index += 1
                case _:
                    raise RedisError(SYNTAX)
            index += 1
        return parsed

    @property
    def has_patterns(self) -> bool:
        """Whether the call reads other keys through a ``BY`` or ``GET`` pattern."""
        sorts_by_pattern = self.by is not None and not self.unsorted
        return sorts_by_pattern or any(b"*" in pattern for pattern in self.gets)

    def apply(self, value: Value | None, args: Args, lookup: Lookup) -> list[bytes | None]:
        """Sort the key's ``value`` and return the items of the reply."""
        source = value if isinstance(value, Set | SortedSet) else require_type(value, List)
        start = max(0, self.offset)
        selected = range(len(source))[start : None if self.count < 0 else start + self.count]
        if not self.unsorted:
            members = self._sorted(_all_members(source, args), lookup)
            members = members[selected.start : selected.stop]
        elif isinstance(source, Set):  # Redis guarantees this order in scripts and with STORE
            members = sort_in_runs(_all_members(source, args), reverse=self.descending)
            members = members[selected.start : selected.stop]
        elif self.descending:
            mirrored = range(len(source) - selected.stop, len(source) - selected.start)
            members = _members(source, mirrored, args)[::-1]
        else:
            members = _members(source, selected, args)
        if not self.gets:
            return [*members]
        args.spend(len(members) * (len(self.gets) - 1))
        return [
            _resolve_pattern(pattern, member, lookup)
            for member in paced(members)
            for pattern in self.gets
        ]

    def _sorted(self, members: list[bytes], lookup: Lookup) -> list[bytes]:
        values: Sequence[bytes | None] = members
        if self.by is not None:
            values = [_resolve_pattern(self.by, member, lookup) for member in members]
        elif self.alpha:
            return sort_in_runs(members, reverse=self.descending)
        order: list[tuple[float, bytes]]
        if self.alpha:  # members with equal values keep their order
            order = [(each is not None, each or b"") for each in paced(values)]
        else:
            order = list(zip(map(_parse_score, paced(values)), members, strict=True))
        ranks = sort_in_runs(range(len(members)), order.__getitem__, self.descending)
        result = [members[rank] for rank in paced(ranks)]
        release(order)
        release(ranks)
        return result


def _all_members(source: List | Set | SortedSet, args: Args) -> list[bytes]:
    return _members(source, range(len(source)), args)


def _members(source: List | Set | SortedSet, ranks: range, args: Args) -> list[bytes]:
    args.spend(len(ranks))
    if isinstance(source, List):
        return keys_between(source.items, ranks.start, ranks.stop)
    if isinstance(source, SortedSet):
        return list(source.members(ranks))
    return list(source)  # a set is always read in full


def _parse_score(text: bytes | None) -> float:
    number = core.parse_double(text or b"0")
    if number is None:
        raise RedisError("ERR One or more scores can't be converted into double")
    return number


def _resolve_pattern(pattern: bytes, member: bytes, lookup: Lookup) -> bytes | None:
    """Return the value that ``pattern`` refers to, with ``member`` for its first ``*``."""
    if pattern == b"#":
        return member
    before, star, after = pattern.partition(b"*")
    if not star:
        return None
    charge(LOOKUP_STEPS, len(pattern) + len(member))
    rest, _, name = after.partition(b"->")
    return lookup(before + member + (rest if name else after), name)


def as_list(items: Sequence[bytes | None]) -> List:
    """Convert the items of a reply to the list that ``STORE`` writes."""
    result = List()
    append_in_runs(result.items, (item or b"" for item in items), repeat(b""))
    return result


def _keys(may_store: bool, argv: Sequence[bytes]) -> list[bytes]:
    destination = SortOptions.parse(argv[1:], may_store).destination
    return [argv[0]] if destination is None else [argv[0], destination]


def _has_patterns(may_store: bool, argv: Sequence[bytes]) -> bool:
    return SortOptions.parse(argv[1:], may_store).has_patterns


def _lookup(keys: Keys, name: bytes, hash_field: bytes) -> bytes | None:
    value = keys.lookup(name)
    if hash_field:
        return value.get(hash_field) if type(value) is Hash else None
    if type(value) is not bytes:
        return None
    charge(0, len(value))
    return value


@command(
    "sort",
    -2,
    "write denyoom movablekeys",
    Keys,
    find_keys=partial(_keys, True),
    reads_other_keys=partial(_has_patterns, True),
    keys_at=(1, 1, 1),
    options="BY LIMIT GET ASC DESC ALPHA STORE",
    key_flags="RO access, OW update",
    acl="-keyspace +set +sortedset +list +dangerous",
    summary="Sorts a list, set or sorted set, and optionally stores the result.",
)
@command(
    "sort_ro",
    -2,
    "readonly movablekeys",
    Keys,
    find_keys=partial(_keys, False),
    reads_other_keys=partial(_has_patterns, False),
    keys_at=(1, 1, 1),
    options="BY LIMIT GET ASC DESC ALPHA",
    acl="-keyspace +set +sortedset +list +dangerous",
    summary="Returns the sorted elements of a list, set or sorted set.",
)
def sort(keys: Keys, args: Args) -> Reply:
    options = SortOptions.parse(args[1:], may_store=args.name == "sort")
    items = options.apply(keys.get(args[0]), args, partial(_lookup, keys))
    if options.destination is None:
        return items
    keys.store(options.destination, as_list(items))
    if items:
        args.notify("sortstore", options.destination)
    return len(items)
