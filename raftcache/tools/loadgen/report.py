"""The result of a load: latencies, errors, throughput."""

from __future__ import annotations

import math
from typing import Final

_WIDTH: Final = math.log(1.02)
_SMALLEST_S: Final = 1e-6
_BUCKETS: Final = int(math.log(1000.0 / _SMALLEST_S) / _WIDTH) + 2


class Latencies:
    """Counts of latencies, in buckets two percent wide: any number in constant memory."""

    def __init__(self) -> None:
        self.counts = [0] * _BUCKETS
        self.count = 0
        self.largest_s = 0.0

    def add(self, seconds: float, times: int = 1) -> None:
        """``times`` answers took ``seconds`` each."""
        at = int(math.log(max(seconds, _SMALLEST_S) / _SMALLEST_S) / _WIDTH)
        self.counts[min(at, _BUCKETS - 1)] += times
        self.count += times
        if seconds > self.largest_s:
            self.largest_s = seconds

    def percentile_s(self, percent: float) -> float:
        """The latency that ``percent`` of the answers do not exceed, within two percent; NaN
        without answers."""
        left = self.count * percent / 100.0
        for at, count in enumerate(self.counts):
            left -= count
            if count and left <= 0:
                return min(self.largest_s, _SMALLEST_S * math.exp((at + 1) * _WIDTH))
        return math.nan if not self.count else self.largest_s


class Report:
    """The answers of one run, each with its latency; requests of a pipeline all have the latency of
    the whole pipeline."""

    def __init__(self) -> None:
        self.latencies = Latencies()
        self.seconds = 0.0
        self.client_cpu_s = 0.0
        """CPU time of the load generator itself."""
        self.errors = 0
        self.first_error = ""
        self.misses = 0
        """Reads that found nothing."""

    @property
    def per_second(self) -> float:
        """Answers a second."""
        return self.latencies.count / self.seconds if self.seconds else 0.0

    def summary(self) -> dict[str, float | int | str]:
        """The figures for tables and JSON."""
        at = self.latencies.percentile_s
        return {
            "ops_per_s": round(self.per_second, 1),
            "operations": self.latencies.count,
            "seconds": round(self.seconds, 3),
            "p50_ms": round(at(50) * 1000, 3),
            "p99_ms": round(at(99) * 1000, 3),
            "p999_ms": round(at(99.9) * 1000, 3),
            "max_ms": round(self.latencies.largest_s * 1000, 3),
            "client_cpu_us_per_op": round(
                self.client_cpu_s * 1e6 / max(1, self.latencies.count), 3
            ),
            "misses": self.misses,
            "errors": self.errors,
            "first_error": self.first_error,
        }
