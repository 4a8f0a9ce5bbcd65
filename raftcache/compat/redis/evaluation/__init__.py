"""Evaluation of commands and scripts at the leader, which logs their effects.

- ``evaluator``: schedules the commands of one group. ``overlay``: their uncommitted changes.
- ``pipelines``: the commands that wait. ``trials``: the turns of slow commands.
- ``cross_group``, ``cross_group_overlay``: evaluation of commands whose keys span groups.
- ``execute``: runs the handlers of ``commands``.
- ``large_replies``: encodes large replies over several ticks.
"""

# These modules register the handlers of the Redis operations.
from raftcache.compat.redis.evaluation import execute, overlay  # noqa: F401
