"""The waivers: cases in which a checker accepts a deviation, because the documentation permits it.

A checker calls ``waive`` where it would otherwise report a violation. The condition must be as
narrow as the documented exception. ``sim --coverage`` lists the counts.
"""

from collections import Counter
from typing import Final

_LOST_CONNECTION: Final = "concepts/consistency.md#a-lost-connection-can-hide-or-repeat-a-write"
_REVOCATION: Final = "concepts/consistency.md#an-isolated-node-can-honor-a-revoked-permission"
_WALL_CLOCKS: Final = "concepts/consistency.md#wrong-wall-clocks-can-change-when-keys-expire"
_DATA_LOSS: Final = "concepts/consistency.md#a-majority-can-lose-its-data"

WAIVERS: Final = {
    # Outcomes and timeouts
    "client's node or connection failed": _LOST_CONNECTION,
    "element of an unknown pop": _LOST_CONNECTION,
    "timeout extended": "concepts/consistency.md#timeouts",
    # Keys
    "group clock behind": "concepts/eviction.md#expiration",
    "no majority of correct wall clocks": _WALL_CLOCKS,
    "majority of the wall clocks stepped": _WALL_CLOCKS,
    # Clients' observations
    "message of a script lost": "reference/redis-compatibility.md#exceptions",
    "revoked permission within its lease": _REVOCATION,
    # Membership and repair
    "voter removed for a shutdown": "operate/rolling-upgrades.md#shutdown-of-an-in-memory-node",
    "lease during a forced recovery": _DATA_LOSS,
    "corrupted replica": "concepts/failure-modes.md#state-divergence",
    # Disasters
    "write lost in a disaster": _DATA_LOSS,
    "transaction torn in a disaster": _DATA_LOSS,
    "revocation lost in a disaster": _DATA_LOSS,
}
"""The section in ``docs/`` that permits each waiver."""


def waive(counts: Counter[str], name: str, applies: bool = True) -> bool:
    """Count a use of the waiver ``name`` if it ``applies``, and return whether it does."""
    assert name in WAIVERS, name
    counts[f"waived: {name}"] += applies
    return applies
