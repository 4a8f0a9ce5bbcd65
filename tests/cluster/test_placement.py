"""Initial placement of groups on nodes."""

from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.keyspace.ring import weights
from raftcache.cluster.placement import place_groups

no_deadline = settings(deadline=None)

placements = st.tuples(
    st.integers(1, 200), st.integers(1, 5), st.integers(0, 6), st.integers(0, 1000)
).map(
    lambda params: (
        params[0],
        params[1],
        tuple(f"node-{params[3]}-{i}" for i in range(params[1] + params[2])),
    )
)


@no_deadline
@given(placements)
def test_placement_has_distinct_replicas(
    params: tuple[int, int, tuple[str, ...]],
) -> None:
    groups, replication, members = params
    placed = place_groups(groups, members, replication)
    assert len(placed) == groups
    assert all(len(set(replicas)) == replication for replicas in placed)


@no_deadline
@given(placements)
def test_placement_spreads_leaders_evenly(
    params: tuple[int, int, tuple[str, ...]],
) -> None:
    groups, replication, members = params
    leader_counts = Counter(replicas[0] for replicas in place_groups(groups, members, replication))
    counts = [leader_counts[member] for member in members]
    assert max(counts) - min(counts) <= 1


@no_deadline
@given(placements)
def test_placement_spreads_replicas_nearly_evenly(
    params: tuple[int, int, tuple[str, ...]],
) -> None:
    groups, replication, members = params
    placed = zip(place_groups(groups, members, replication), weights(groups), strict=True)
    load = Counter(member for replicas, weight in placed for member in replicas * weight)
    counts = [load[member] for member in members]
    assert max(counts) - min(counts) <= 3


@no_deadline
@given(st.integers(1, 32), st.lists(st.integers(0, 4), min_size=3, max_size=12))
def test_placement_uses_as_many_zones_as_possible(groups: int, zones: list[int]) -> None:
    members = tuple(map(str, range(len(zones))))
    for replicas in place_groups(groups, members, 3, tuple(zones)):
        assert len({zones[int(member)] for member in replicas}) == min(3, len({*zones}))
