"""The waivers: cases in which a checker accepts a deviation, because the documentation permits it.

A checker calls ``waive`` where it would otherwise report a violation. The condition must be as
narrow as the documented exception. Every summary of the simulator lists the counts.
"""

from collections import Counter
from typing import Final

_UNKNOWN: Final = "concepts/consistency.md#unknown-outcomes-and-repeated-writes"

WAIVERS: Final = {
    # Outcomes and timeouts
    "no leader before timeout": _UNKNOWN,
    "client's timeout too short": _UNKNOWN,
    "revoked prefix deletion": _UNKNOWN,
    "oversized reply": "reference/limits.md#receipts",
    "discarded receipts": "reference/limits.md#receipts",
    # Clients' observations
    # Memory and membership
    # Disasters
}
"""The section in ``docs/`` that permits each waiver."""


def waive(counts: Counter[str], name: str, applies: bool = True) -> bool:
    """Count a use of the waiver ``name`` if it ``applies``, and return whether it does."""
    assert name in WAIVERS, name
    counts[f"waived: {name}"] += applies
    return applies
