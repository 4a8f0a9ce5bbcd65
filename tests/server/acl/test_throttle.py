"""Wrong passwords: how long their answers wait, and what is noted of them."""

from __future__ import annotations

from structlog.testing import capture_logs

from raftcache.server.acl import Access
from raftcache.server.acl.throttle import FREE_GUESSES, LONGEST_WAIT_S, MAX_SOURCES, REPORT_S


def test_some_are_answered_at_once_then_one_a_second() -> None:
    access = Access("sesame")
    waits = [access.refuse("http", "10.0.0.1", 100.0) for _ in range(FREE_GUESSES + 9)]
    assert waits[:FREE_GUESSES] == [0.0] * FREE_GUESSES
    assert waits[FREE_GUESSES:] == [1.0, 2.0, 3.0, 4.0] + [LONGEST_WAIT_S] * 5
    assert access.refuse("resp", "10.0.0.1", 100.0) == LONGEST_WAIT_S, "whichever protocol it is"
    assert access.refuse("resp", "10.0.0.2", 100.0) == 0.0
    assert access.refuse("http", "10.0.0.1", 100.0 + LONGEST_WAIT_S + FREE_GUESSES) == 0.0


def test_who_has_a_network_of_ipv6_addresses_has_one_name() -> None:
    access = Access("sesame")
    hosts = [f"2001:db8::{number:x}" for number in range(1, FREE_GUESSES + 2)]
    assert [access.refuse("http", host, 0.0) for host in hosts][-1] == 1.0
    assert access.refuse("http", "2001:db8:0:1::1", 0.0) == 0.0
    assert [access.refuse("http", f"::ffff:10.0.0.{n}", 0.0) for n in range(20)] == [0.0] * 20


def test_an_address_is_logged_once_a_minute_with_how_many_there_were() -> None:
    access = Access("sesame")
    with capture_logs() as lines:
        for second in range(200):
            for _ in range(5 if second < 90 else 0):
                access.refuse("resp", "10.0.0.1", float(second))
            access.sweep(float(second))
    assert [(line["client"], line["count"]) for line in lines] == [
        ("10.0.0.1", 1),
        ("10.0.0.1", 5 * (int(REPORT_S) + 1) - 1),
        ("10.0.0.1", 5 * 90 - 5 * (int(REPORT_S) + 1)),
    ]


def test_the_whole_world_takes_bounded_memory_and_few_lines() -> None:
    counted: dict[str, int] = {}
    access = Access("sesame", counted)
    with capture_logs() as lines:
        for number in range(5 * MAX_SOURCES):
            access.refuse("resp", f"10.0.{number >> 8}.{number & 255}", 0.0)
    assert len(lines) == MAX_SOURCES + 1
    assert counted == {"resp": 5 * MAX_SOURCES}
    with capture_logs() as lines:
        access.sweep(REPORT_S)
        access.sweep(2 * REPORT_S)
    assert [line["count"] for line in lines] == [4 * MAX_SOURCES - 1]
    assert access.refuse("resp", "192.0.2.1", 2 * REPORT_S) == 0.0, "there is room again"
