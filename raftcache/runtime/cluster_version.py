"""Cluster versions, which let nodes of two releases run in one cluster.

A release that changes the semantics of log entries, or the format of snapshots or messages,
increments the cluster version. Each release supports its own version and the previous one.

The current version is stored in the membership list, and increases once all members support the
next version. Until then, a node can be downgraded. After the increase, each group's leader writes
the new version to its log (see ``cache.ops.Configure``), and all replicas switch at that entry.

A release also opens the data directories of all earlier released versions. It cannot run beside
their builds, so such a cluster counts as having ``MIN_CLUSTER_VERSION``, which its leaders then
write to their logs. The entries before that replay under their own rules.

New operations and message types must therefore not be used until the cluster reaches their version.
A new message field must come last and have a default, because earlier releases ignore it.
"""

from collections.abc import Iterable
from typing import Final

RELEASES: Final = {9: "0.1", 10: "0.2"}
"""The first release that supports each cluster version. Version 0 means unknown."""
CLUSTER_VERSION: Final = max(RELEASES)
"""The highest cluster version that this release supports."""
MIN_CLUSTER_VERSION: Final = max(min(RELEASES), CLUSTER_VERSION - 1)
STORED_VERSIONS: Final = (6, *RELEASES)
"""The cluster versions whose data directories this release opens. Version 6 preceded 0.1."""


class ReleaseError(Exception):
    """This node's release is incompatible with the cluster."""


def is_supported(cluster_version: int) -> bool:
    """Return whether this release can run at ``cluster_version``, or that is unknown."""
    return not cluster_version or MIN_CLUSTER_VERSION <= cluster_version <= CLUSTER_VERSION


def in_effect(stored_version: int) -> int:
    """Return the version at which this release runs a cluster that has stored this one."""
    if stored_version in STORED_VERSIONS:
        return max(stored_version, MIN_CLUSTER_VERSION)
    return stored_version


def releases_of(cluster_version: int, running: Iterable[str] = ()) -> str:
    """Describe the releases that support a version, or those ``running`` if it is too new."""
    if cluster_version > CLUSTER_VERSION:
        return " or ".join(sorted({*map(_series, running)})) or "a later release"
    if cluster_version not in RELEASES:
        return ""
    return " or ".join(
        RELEASES[each] for each in (cluster_version, cluster_version + 1) if each in RELEASES
    )


def describe_mismatch(node: str, release: str, needed: str) -> str:
    """Return the error for an incompatible release. ``needed`` comes from ``releases_of``."""
    if needed in ("", _series(release)):
        needed = "a build with another cluster version"
    return (
        f"{node} runs release {_series(release)}, but this cluster requires {needed}."
        f" Install that on {node}"
    )


def describe_outdated(node: str, cluster_version: int) -> str:
    """Return the error for a peer whose highest version is below ``MIN_CLUSTER_VERSION``."""
    return (
        f"{node} runs a build with cluster version {cluster_version}, which cannot run beside"
        f" release {RELEASES[CLUSTER_VERSION]}. Install that release on {node}"
    )


def _series(release: str) -> str:
    return ".".join(release.split(".")[:2])
