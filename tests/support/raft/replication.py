"""Set up Raft groups with divergent logs."""

from __future__ import annotations

from tests.support.raft.harness import Cluster
from tests.support.raft.scenario import other_leader


def divergent(c: Cluster, tail: int, entries: list[bytes]) -> str:
    """a leads, is cut off and appends ``tail`` entries that nobody gets; b or c leads and commits
    ``entries``; then leadership changes once more, so that the new leader, returned, knows nothing
    of a."""
    c.elect("a")
    c.isolate("a")
    for i in range(tail):
        c["a"].propose(b"lost-%d" % i)
    leader = c[other_leader(c, c["a"].term)]
    c.write(leader.name, *entries)
    other = "c" if leader.name == "b" else "b"
    leader.group.transfers.begin(other)
    c.until(lambda: c[other].leads and c[other].group.leader_ready)
    c.reconnect("a")
    return other
