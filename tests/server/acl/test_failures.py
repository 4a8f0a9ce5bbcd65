"""Tests for the logging of failed authentication attempts."""

from structlog.testing import capture_logs

from raftcache.server.acl import Access
from raftcache.server.acl.failures import MAX_SOURCES, REPORT_INTERVAL_S


def test_failure_log_treats_ipv6_network_as_one_source() -> None:
    access = Access("sesame")
    with capture_logs() as lines:
        for host in "2001:db8::1", "2001:db8::2", "2001:db8:0:1::1", "::ffff:10.0.0.1":
            access.record_failure("http", host, 0.0)
    assert [x["client"] for x in lines] == ["2001:db8::/64", "2001:db8:0:1::/64", "10.0.0.1"]


def test_failure_log_reports_each_address_once_a_minute_with_count() -> None:
    access = Access("sesame")
    with capture_logs() as lines:
        for second in range(200):
            for _ in range(5 if second < 90 else 0):
                access.record_failure("resp", "10.0.0.1", float(second))
            access.sweep(float(second))
    assert [(line["client"], line["count"]) for line in lines] == [
        ("10.0.0.1", 1),
        ("10.0.0.1", 5 * (int(REPORT_INTERVAL_S) + 1) - 1),
        ("10.0.0.1", 5 * 90 - 5 * (int(REPORT_INTERVAL_S) + 1)),
    ]


def test_failure_log_bounds_memory_and_logs_for_many_addresses() -> None:
    failure_counts: dict[str, int] = {}
    access = Access("sesame", failure_counts)
    with capture_logs() as lines:
        for number in range(5 * MAX_SOURCES):
            access.record_failure("resp", f"10.0.{number >> 8}.{number & 255}", 0.0)
    assert len(lines) == MAX_SOURCES + 1
    assert failure_counts == {"resp": 5 * MAX_SOURCES}
    with capture_logs() as lines:
        access.sweep(REPORT_INTERVAL_S)
        access.sweep(2 * REPORT_INTERVAL_S)
        access.record_failure("resp", "192.0.2.1", 2 * REPORT_INTERVAL_S)
    assert [line["count"] for line in lines] == [4 * MAX_SOURCES - 1, 1]
    assert lines[1]["client"] == "192.0.2.1"
