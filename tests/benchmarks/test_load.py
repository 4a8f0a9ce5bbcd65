"""Tests that the benchmarks use default settings and count only successful requests."""

import tomllib
from contextlib import ExitStack

import pytest

from benchmarks.measuring.load import NUMBER, generate, read, write
from benchmarks.measuring.stats import BenchmarkError
from benchmarks.measuring.systems import DEFAULTS, start_etcd
from raftcache.common.units import parse_size
from raftcache.config.memory import MIN_BOUND_BYTES
from raftcache.testing.local_cluster import LocalCluster
from raftcache.tools.loadgen.load import parse_address
from tests.support.programs import program, require_openssl_headers


def check_generator(protocol: str, port: int) -> None:
    require_openssl_headers()
    prefix = protocol.encode()
    reads = [(port, [read(protocol, prefix + NUMBER, 273)])]
    with pytest.raises(BenchmarkError, match="the load failed"):
        generate(protocol, reads, [], 4, total=20, keys=20)
    writes = [write(protocol, b"%b%08d" % (prefix, n), bytes(273), 60) for n in range(20)]
    assert "errors" not in generate(protocol, [(port, writes)], [], 4, total=20)
    assert "errors" not in generate(protocol, reads, [], 4, total=100, keys=20, rate=1000)
    assert generate(protocol, reads, [], 4, total=100, keys=40)["errors"]


@pytest.mark.integration
def test_generator_counts_misses_on_a_cluster_without_overrides() -> None:
    with LocalCluster(DEFAULTS) as cluster:
        config = tomllib.loads(cluster.shared_config.read_text())
        assert parse_size(config.pop("max_memory")) == MIN_BOUND_BYTES  # the default
        assert config.keys() == {"members", "secret"}
        cluster.wait_until_ready()
        check_generator("http", parse_address(cluster.urls[0])[1])
        check_generator("resp", parse_address(cluster.resp[0])[1])


@pytest.mark.e2e
def test_generator_counts_misses_on_etcd() -> None:
    with ExitStack() as stack:
        etcd = start_etcd(stack, round_trip_ms=1, program=program("etcd", "etcd-server"))
        check_generator("grpc", etcd.ports()[0])
