"""Set up Raft groups with divergent logs."""

from tests.support.raft.harness import RaftCluster
from tests.support.raft.scenario import wait_for_new_leader


def make_divergent(c: RaftCluster, tail: int, entries: list[bytes]) -> str:
    """Give the former leader a a divergent tail of ``tail`` entries, and return the current leader.

    Node b or c commits ``entries`` while a is isolated. Leadership then changes again, so that the
    current leader has no progress information about a.
    """
    c.elect("a")
    c.isolate("a")
    for i in range(tail):
        c["a"].propose(b"lost-%d" % i)
    leader = c[wait_for_new_leader(c, c["a"].term)]
    c.write(leader.name, *entries)
    other = "c" if leader.name == "b" else "b"
    leader.group.transfers.begin(other)
    c.until(lambda: c[other].is_leader and c[other].group.leader_ready)
    c.reconnect("a")
    return other
