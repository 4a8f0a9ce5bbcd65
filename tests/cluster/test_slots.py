"""Properties of the key-to-slot and slot-to-group mappings that routing and clients rely on."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cache.keyspace.ring import POINTS, arc_of, groups_for, parent_of, slot_table
from raftcache.cluster.slots import SlotMap
from raftcache.common.hash_tags import hash_tag

few_examples = settings(max_examples=25, deadline=None)  # building a map takes tens of milliseconds


def test_slot_matches_redis_cluster_check_value() -> None:
    assert slot_of(b"123456789") == 0x31C3


@pytest.mark.parametrize(
    ("key", "tag"),
    [
        (b"{user1000}.following", b"user1000"),
        (b"foo{}{bar}", b"foo{}{bar}"),
        (b"foo{{bar}}zap", b"{bar"),
        (b"foo{bar}{zap}", b"bar"),
        (b"foo}bar{zap", b"foo}bar{zap"),
        (b"}{a}", b"a"),
        (b"{", b"{"),
        (b"", b""),
        (b"{\x00}", b"\x00"),
    ],
)
def test_hash_tag_follows_redis_cluster_specification(key: bytes, tag: bytes) -> None:
    assert hash_tag(key) == tag
    assert slot_of(key) == slot_of(tag) or b"{" in tag


@pytest.mark.parametrize(("key", "slot"), [(b"foo", 12182), (b"bar", 5061), (b"{foo}x", 12182)])
def test_slot_matches_redis(key: bytes, slot: int) -> None:
    assert slot_of(key) == slot


@given(tag=st.binary(min_size=1).filter(lambda tag: not set(tag) & set(b"{}")), tail=st.binary())
def test_slot_is_shared_by_keys_with_same_hash_tag(tag: bytes, tail: bytes) -> None:
    assert slot_of(b"{" + tag + b"}" + tail) == slot_of(tag)


@few_examples
@given(key=st.binary(), groups=st.integers(1, 16))
def test_slot_map_assigns_key_to_group_of_its_slot(key: bytes, groups: int) -> None:
    slots = SlotMap(groups)
    assert slots.group_of(key) == slots.table[slot_of(key)]
    assert 0 <= slots.group_of(key) < groups
    assert slots.groups_of([key, b"", key]) == [slots.group_of(each) for each in (key, b"", key)]


def test_ring_gives_new_group_half_of_a_largest_group() -> None:
    for new in range(1, POINTS):
        before = slot_table(new)
        after = slot_table(new + 1)
        parent = parent_of(new)
        assert after.replace(bytes([new]), bytes([parent])) == before
        assert 2 * after.count(new) == before.count(parent) == max(map(before.count, range(new)))


@given(groups=st.integers(1, POINTS))
def test_ring_is_covered_exactly_by_arcs(groups: int) -> None:
    arcs = sorted(arc_of(group, groups) for group in range(groups + 1))
    assert [point for arc in arcs for point in range(*arc)] == [*range(POINTS)]


@given(groups=st.integers(1, POINTS))
def test_groups_for_returns_first_map_with_arc(groups: int) -> None:
    for group in range(groups):
        arc = arc_of(group, groups)
        first = groups_for(group, arc)
        assert arc_of(group, first) == arc != arc_of(group, first - 1)


def test_slot_map_is_stable() -> None:
    assert len(SlotMap(8).ranges()) == 231


@few_examples
@given(groups=st.integers(1, 64))
def test_slot_ranges_cover_each_slot_once(groups: int) -> None:
    slots = SlotMap(groups)
    covered = [group for first, last, group in slots.ranges() for _ in range(first, last + 1)]
    assert covered == list(slots.table)
