"""Benchmark results: latency, errors and throughput."""

import math
from typing import Final

_LOG_BUCKET_WIDTH: Final = math.log(1.02)
_MIN_LATENCY_S: Final = 1e-6
_BUCKETS: Final = int(math.log(1000.0 / _MIN_LATENCY_S) / _LOG_BUCKET_WIDTH) + 2


class LatencyHistogram:
    """A latency histogram with logarithmic buckets that are 2% wide."""

    def __init__(self) -> None:
        self.counts = [0] * _BUCKETS
        self.count = 0
        self.max_s = 0.0

    def add(self, seconds: float, times: int = 1) -> None:
        """Record ``times`` samples of ``seconds`` each."""
        bucket = int(math.log(max(seconds, _MIN_LATENCY_S) / _MIN_LATENCY_S) / _LOG_BUCKET_WIDTH)
        self.counts[min(bucket, _BUCKETS - 1)] += times
        self.count += times
        if seconds > self.max_s:
            self.max_s = seconds

    def percentile_s(self, percent: float) -> float:
        """Return the given latency percentile, accurate to 2%, or NaN if there are no samples."""
        remaining = self.count * percent / 100.0
        for bucket, count in enumerate(self.counts):
            remaining -= count
            if count and remaining <= 0:
                return min(self.max_s, _MIN_LATENCY_S * math.exp((bucket + 1) * _LOG_BUCKET_WIDTH))
        return math.nan if not self.count else self.max_s


class LoadResult:
    """Statistics of one run. Each request in a pipeline has the latency of the whole pipeline."""

    def __init__(self) -> None:
        self.latencies = LatencyHistogram()
        self.seconds = 0.0
        self.client_cpu_s = 0.0
        """CPU time of the load generator itself."""
        self.errors = 0
        self.first_error = ""
        self.misses = 0

    @property
    def per_second(self) -> float:
        """Throughput in operations per second."""
        return self.latencies.count / self.seconds if self.seconds else 0.0

    def summary(self) -> dict[str, float | int | str]:
        """Return the statistics as a flat dictionary for tables and JSON output."""
        percentile = self.latencies.percentile_s
        return {
            "ops_per_s": round(self.per_second, 1),
            "operations": self.latencies.count,
            "seconds": round(self.seconds, 3),
            "p50_ms": round(percentile(50) * 1000, 3),
            "p99_ms": round(percentile(99) * 1000, 3),
            "p999_ms": round(percentile(99.9) * 1000, 3),
            "max_ms": round(self.latencies.max_s * 1000, 3),
            "client_cpu_us_per_op": round(
                self.client_cpu_s * 1e6 / max(1, self.latencies.count), 3
            ),
            "misses": self.misses,
            "errors": self.errors,
            "first_error": self.first_error,
        }
