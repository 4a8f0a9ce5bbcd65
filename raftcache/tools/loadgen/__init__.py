"""The load generator behind ``raftcache bench`` and ``benchmarks/``.

One process on uvloop, with so cheap a request that servers on the same machine are what is
measured: connections that each have one request (or one pipeline) under way, requests formatted
from templates, latencies in buckets. It sees what a client sees and knows nothing of raftcache but
its protocols, so that the same load runs against other systems.

- ``workload``: which operations on which keys, as bytes.
- ``protocols``: encodes requests and parses responses for each protocol.
- ``load``: fills the key space and keeps connections busy for a while.
- ``report``: latencies, errors and throughput.
"""
