"""The set type."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from raftcache.cache.types.btree import Element, Elements, walk
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.member_map import MemberMap
from raftcache.cache.types.meter import charge
from raftcache.native import core

MAX_INTSET_ENTRIES: Final = 512
"""Redis's ``set-max-intset-entries``."""


def _number_key(member: bytes) -> bytes | None:
    """Return the sortable key for ``Set.numbers``, or None if ``member`` is not an integer."""
    number = core.parse_integer(member)
    return None if number is None else (number + 2**63).to_bytes(8)


def _decode_number(element: Element) -> Element:
    return b"%d" % (int.from_bytes(element[0]) - 2**63), b""


class Set(MemberMap, Collection, name="set", number=3, parts="small large numbers"):
    """A set. A small set of only integers is stored in ``numbers``, like an intset in Redis."""

    __slots__ = ()
    numbers: Elements
    max_small_members = 128

    @classmethod
    def of(cls, members: Iterable[bytes]) -> Set:
        new = cls()
        unique = dict.fromkeys(members, b"")
        keys = sorted(filter(None, map(_number_key, islice(unique, MAX_INTSET_ENTRIES))))
        if len(keys) == len(unique):
            new.numbers.extend(keys, [b""] * len(keys))
        else:
            charge(0, sum(map(len, unique)))  # for the temporary keys
            new.fill(unique)
        return new

    def __contains__(self, member: bytes) -> bool:
        return self.has(member)

    def __iter__(self) -> Iterator[bytes]:
        return (member for member, _ in self.items())

    def encoding(self) -> str:
        return "intset" if self.numbers else super().encoding()

    def at(self, rank: int) -> Element:
        return _decode_number(self.numbers.at(rank)) if self.numbers else super().at(rank)

    def items(self) -> Iterator[Element]:
        return map(_decode_number, walk(self.numbers)) if self.numbers else super().items()
