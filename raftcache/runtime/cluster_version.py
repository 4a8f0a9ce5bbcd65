"""Levels: how nodes of two releases work in one cluster.

A release that changes what applying a log entry does, or the form of snapshots or messages, has a
new level. It speaks that and the one before. The cluster's level is in its member list, and rises
when all members speak the next one; until then a node can go back to its earlier release. The
leader of each group then writes it into the log (``cache.ops.Configure``), and all replicas change
at that entry.

So whatever a release adds has to wait for its level: new operations, and new kinds of messages. A
new field of a message stands at its end and has a default, since earlier releases ignore it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

RELEASES: Final = {1: "0.1"}
"""The first release of each level. Level 0 means that the level is not known yet."""
LEVEL: Final = max(RELEASES)
"""The level of this release."""
LOWEST_LEVEL: Final = max(min(RELEASES), LEVEL - 1)
"""The lowest level that it speaks."""


class ReleaseError(Exception):
    """This node runs a release that cannot work in its cluster."""


def releases_of(level: int, running: Iterable[str] = ()) -> str:
    """The releases that speak ``level``, in words. Of later ones, this one knows at most those that
    are ``running`` at that level."""
    if level > LEVEL:
        return " or ".join(sorted({*map(_series, running)})) or "a later one"
    return " or ".join(RELEASES[each] for each in (level, level + 1) if each in RELEASES)


def mismatch(node: str, release: str, needed: str) -> str:
    """The sentence with which a node of ``release`` is refused; ``needed``: as ``releases_of``."""
    needed = needed or "an earlier one"
    return f"{node} runs release {_series(release)}, this cluster needs {needed}"


def _series(release: str) -> str:
    return ".".join(release.split(".")[:2])
