"""What a majority has is committed, and nothing else is (Raft section 5.4.2 and figure 2)."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftcache.raft.log import Log
from raftcache.raft.log_entries import NO_OP
from raftcache.raft.progress import Followers

NODES = "bcde"


def journal(*terms: int) -> Log:
    """A log whose entries are of these terms."""
    log = Log()
    log.vote(terms[-1], None)
    for term in terms:
        log.append(NO_OP, term)
    return log


def leader(log: Log, nodes: str = "bc", learner: str | None = None) -> Followers:
    """This node was elected when the log was as it is."""
    followers = Followers(log)
    followers.reconfigure(nodes, learner)
    followers.begin_term()
    return followers


def ack(followers: Followers, node: str, index: int) -> None:
    followers[node].acknowledge(index)


def test_two_of_three_are_enough_whoever_they_are() -> None:
    log = journal(1, 1, 1, 1)
    followers = leader(log)
    ack(followers, "b", 3)
    assert followers.committed(1) == 3, "b and this node"
    log.durable_index = 2
    assert followers.committed(1) == 2, "not before this node's disk has it"
    ack(followers, "c", 4)
    assert followers.committed(1) == 3, "unless both others have it"


def test_only_entries_of_the_own_term_are_committed_by_counting() -> None:
    """Raft section 5.4.2 and figure 8."""
    followers = leader(journal(1, 1, 1, 3))
    ack(followers, "b", 3)
    assert followers.committed(1) == 1, "a majority has it, but it is of an earlier term"
    ack(followers, "b", 4)
    assert followers.committed(1) == 4, "and with this one all before it"


def test_acknowledgements_of_an_earlier_term_count_no_more() -> None:
    """What a follower held then was of a log that has been replaced since."""
    log = journal(1, 1, 1, 1)
    followers = leader(log)
    ack(followers, "b", 4)
    log.truncate(3)
    log.vote(3, None)
    log.append(NO_OP, 3)
    log.append(NO_OP, 3)
    followers.begin_term()
    ack(followers, "c", 0)
    assert followers.committed(2) == 2, "nobody else has entries 3 and 4"


def test_who_may_have_lost_its_memory_counts_once_it_says_so_again() -> None:
    followers = leader(journal(1, 1, 1))
    ack(followers, "b", 3)
    followers["b"].disconnect()
    assert followers["b"].acknowledged == 3
    assert followers["b"].match == 0 and followers.committed(1) == 1
    ack(followers, "b", 2)
    assert followers.committed(1) == 2


def test_alone_a_node_commits_what_its_disk_has() -> None:
    log = journal(1, 1, 1)
    log.durable_index = 2
    assert leader(log, "").committed(1) == 2


@given(
    st.sampled_from([3, 5]),
    st.integers(1, 20),
    st.lists(st.tuples(st.sampled_from(NODES), st.integers(1, 20)), max_size=12),
)
def test_it_is_the_highest_index_that_a_majority_holds(
    members: int, durable: int, acks: list[tuple[str, int]]
) -> None:
    log = journal(*[1] * 20)
    log.durable_index = durable
    followers = leader(log, NODES[: members - 1])
    held = dict.fromkeys(followers, 0)
    for node, index in acks:
        if node in held:
            held[node] = max(held[node], index)
            ack(followers, node, index)
    expected = max(
        index
        for index in range(21)
        if sum(has >= index for has in [durable, *held.values()]) > members // 2
    )
    assert followers.committed(0) == expected
