"""Change histories and the cursors that refer to them."""

import pytest

from raftcache.cluster.messages import ChangeRecord, LogPosition
from raftcache.cluster.watch.cursors import (
    MalformedCursorError,
    context_of,
    decode_cursor,
    encode_cursor,
    encode_positions,
    parse_cursor,
)
from raftcache.cluster.watch.history import RECORD_BYTES, ChangeHistory
from raftcache.config.limits import MAX_GROUPS

CONTEXT = context_of("cluster", b"key")
FIRST = ChangeRecord(12, 1, 6, b"a")
NEW_TERM = ChangeRecord(14, 2, 6)
SECOND = ChangeRecord(15, 2, 7, b"b")
END = ChangeRecord(17, 2, 7)


def history() -> ChangeHistory:
    result = ChangeHistory(LogPosition(10, 1, 5))
    for record in (ChangeRecord(11, 1, 5), FIRST, NEW_TERM, SECOND, END):
        result.append(record)
    return result


def test_history_knows_position_of_entries_without_record() -> None:
    extended = history()
    extended.append(ChangeRecord(18, 2, 8))
    positions = map(extended.position_at, (9, 11, 13, 14, 17, 18, 19))
    known = [each and (each.term, each.last_version) for each in positions]
    assert known == [None, (1, 5), (1, 6), (2, 6), (2, 7), (2, 8), None]


def test_history_pages_are_bounded_and_reach_the_end() -> None:
    assert history().page(10, 1) == [FIRST]
    assert history().page(12, 10_000) == [NEW_TERM, SECOND, END]
    assert history().page(17, 10_000) == []


def test_history_trim_moves_start_to_last_discarded_record() -> None:
    trimmed = history()
    trimmed.trim(RECORD_BYTES + 10)
    assert (trimmed.start, trimmed.bytes) == (LogPosition(14, 2, 6), RECORD_BYTES + 1)
    assert LogPosition(13, 1, 6) not in trimmed


def test_cursor_of_most_groups_fits_into_a_header() -> None:
    positions = [LogPosition(2**32 - 1, 2**51 + group, 2**51) for group in range(MAX_GROUPS)]
    text = encode_cursor(CONTEXT, encode_positions(positions))
    cursor = decode_cursor(CONTEXT, parse_cursor(text), MAX_GROUPS)
    assert len(text) < 7000
    assert cursor is not None and cursor.matches(positions)
    assert not cursor.matches(positions[::-1])


def test_cursor_is_rejected_if_damaged_or_from_another_context() -> None:
    data = parse_cursor(encode_cursor(CONTEXT, encode_positions([LogPosition(300, 7, 9)])))
    damaged = [data[:i] + bytes([data[i] ^ 1]) + data[i + 1 :] for i in range(len(data))]
    assert not any(decode_cursor(CONTEXT, each, 1) for each in (*damaged, data[:-1]))
    assert decode_cursor(context_of("other", b"key"), data, 1) is None
    assert decode_cursor(CONTEXT, data, 2) is None


@pytest.mark.parametrize("text", ["17", "a" * 25, "ä" * 24, "a" * 23 + "\n", "a b" * 8])
def test_cursor_syntax_is_checked(text: str) -> None:
    with pytest.raises(MalformedCursorError):
        parse_cursor(text)
