"""Tracks which nodes store each group's data, so that faults never destroy a majority of it."""

from collections.abc import Callable, Collection, Iterable
from typing import Final

CLUSTER_ID: Final = -1
"""Pseudo group for the cluster ID, which members recover from each other like a group's data."""


class FaultAtlas:
    """A record of which nodes hold the data of each group.

    ``quorums`` returns (group, nodes) pairs, in each of which a majority must keep the data. A
    group that is being reconfigured has several pairs.
    """

    def __init__(self, quorums: Callable[[], Iterable[tuple[int, Collection[str]]]]) -> None:
        self._quorums = quorums
        self._held: dict[str, set[int]] = {}

    def record(self, name: str, groups: Iterable[int]) -> None:
        self._held[name] = set(groups)

    def has(self, name: str, group: int) -> bool:
        return group in self._held.get(name, ())

    def may_lose(self, name: str, doomed: Collection[str] = ()) -> bool:
        """Return whether each majority survives if ``name`` and ``doomed`` lose their data."""
        losing = {name, *doomed}
        return all(
            2 * sum(self.has(other, group) for other in owners if other not in losing) > len(owners)
            for group, owners in self._quorums()
            if name in owners and self.has(name, group)
        )
