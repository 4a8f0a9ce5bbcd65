"""Utilities for testing applications against a real raftcache cluster (docs/develop/testing.md).

- ``plugin``: the ``raftcache_cluster`` fixture, which pytest discovers automatically.
- ``cluster``: ``Cluster``, the fixture's local cluster with fault injection.
- ``local_cluster``: manages local node processes; also used by ``raftcache demo``.
- ``launcher``: starts and signals one server process; also used by the fault-injection harness.
- ``login``: the credentials and TLS files that a cluster's settings require.
- ``ports``: allocates free ports.
- ``relay``: TCP relays that implement network partitions and the load balancer.
- ``containers``: a single-node container for Testcontainers.

This module imports nothing, because pytest loads ``plugin`` on every run in any environment where
raftcache is installed.
"""
