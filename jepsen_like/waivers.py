"""The waivers: cases in which a checker accepts a deviation, because the documentation permits it.

A checker calls ``waive`` where it would otherwise report a violation. The condition must be as
narrow as the documented exception. ``sim --coverage`` lists the counts.
"""

from collections import Counter
from typing import Final

_UNKNOWN: Final = "concepts/consistency.md#unknown-outcomes-and-repeated-writes"
_WEAKER: Final = "concepts/consistency.md#features-with-weaker-guarantees"
_INTOLERABLE: Final = "concepts/consistency.md#faults-that-raft-does-not-tolerate"

WAIVERS: Final = {
    # Outcomes and timeouts
    "client's node or connection failed": _UNKNOWN,
    "element of an unknown pop": _UNKNOWN,
    "timeout extended": "reference/redis-compatibility.md#large-commands",
    # Keys
    "group clock behind": "concepts/eviction.md#expiration",
    "no majority of correct wall clocks": _INTOLERABLE,
    "majority of the wall clocks stepped": _INTOLERABLE,
    # Clients' observations
    "message of a script lost": "reference/redis-compatibility.md#exceptions",
    "revoked permission within its lease": _WEAKER,
    # Membership and repair
    "voter removed for a shutdown": "operate/rolling-upgrades.md#shutdown-of-an-in-memory-node",
    "lease during a forced recovery": _INTOLERABLE,
    "corrupted replica": "concepts/failure-modes.md#state-divergence",
    # Disasters
    "write lost in a disaster": _INTOLERABLE,
    "transaction torn in a disaster": _INTOLERABLE,
    "revocation lost in a disaster": _INTOLERABLE,
}
"""The section in ``docs/`` that permits each waiver."""


def waive(counts: Counter[str], name: str, applies: bool = True) -> bool:
    """Count a use of the waiver ``name`` if it ``applies``, and return whether it does."""
    assert name in WAIVERS, name
    counts[f"waived: {name}"] += applies
    return applies
