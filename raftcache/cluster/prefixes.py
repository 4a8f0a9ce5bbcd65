"""An index that finds all stored prefixes of a name."""

from bisect import bisect_left, bisect_right, insort


class PrefixIndex[Member]:
    """Sets of members by prefix. A lookup does not visit unrelated prefixes."""

    def __init__(self) -> None:
        self._members: dict[bytes, dict[Member, None]] = {}
        self._sorted: list[bytes] = []

    def __len__(self) -> int:
        return len(self._sorted)

    def __getitem__(self, prefix: bytes) -> dict[Member, None]:
        """Return the members under exactly ``prefix``, in insertion order."""
        return self._members.get(prefix, {})

    def add(self, prefix: bytes, member: Member) -> None:
        if prefix not in self._members:
            self._members[prefix] = {}
            insort(self._sorted, prefix)
        self._members[prefix][member] = None

    def remove(self, prefix: bytes, member: Member) -> None:
        """Unregister ``member``, which must be registered under ``prefix``."""
        del self._members[prefix][member]
        if not self._members[prefix]:
            del self._members[prefix], self._sorted[bisect_left(self._sorted, prefix)]

    def prefixes_of(self, name: bytes) -> list[bytes]:
        """Return the stored prefixes that ``name`` starts with, longest first."""
        found = []
        end = len(self._sorted)
        while end := bisect_right(self._sorted, name, 0, end):
            end -= 1
            candidate = self._sorted[end]
            if name.startswith(candidate):
                found.append(candidate)
            else:
                # Every remaining match sorts before the candidate, so it is a prefix of both.
                name = common_prefix(name, candidate)
        return found


def common_prefix(one: bytes, other: bytes) -> bytes:
    length = min(len(one), len(other))
    difference = int.from_bytes(one[:length]) ^ int.from_bytes(other[:length])
    return one[: length - (difference.bit_length() + 7) // 8]
