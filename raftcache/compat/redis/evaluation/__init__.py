"""Evaluation of commands and scripts at the leader, which logs their effects."""

# These modules register the handlers of the Redis operations.
from raftcache.compat.redis.evaluation import execute, overlay  # noqa: F401
