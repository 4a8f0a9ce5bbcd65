"""Names of deployments and metrics, shared by the benchmark scripts and the benchmark page."""

RAFTCACHE = "raftcache"
QUORUM = "raftcache, quorum"
"""The page's name for ``RAFTCACHE``, which has the default settings."""
LEASE = "raftcache, lease"
ONE_GROUP = "raftcache, quorum, 1 group"
ETCD = "etcd"
VALKEY = "Valkey"
VALKEY_ALONE = "Valkey alone"
MEMCACHED = "memcached"
NEAR_HIT = "raftcache, near cache hit"
UNCACHED = "raftcache, no near cache"
REDIS_PY = "redis-py, Valkey alone"
CLIENT = "raftcache.Client"
REDIS_PY_ON_RAFTCACHE = "redis-py"
HELD_WRITE = "Write to a near-cache key"
"""Name of the workload that compares writes to keys with and without near cache copies."""
KEYS_HELD = "Keys held"
OFFERED = "Offered requests per second"
UNITS = {
    "ops_per_s": "Requests per second",
    "server_cpu_us_per_op": "Server CPU per request in µs",
    "p50_ms": "p50 in ms",
    "p99_ms": "p99 in ms",
    "generator_percent": "Load generator's share of the CPU in %",
}
