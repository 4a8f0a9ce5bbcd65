"""A reference model of the replicated state machine.

Comparing replicas only with each other misses bugs that affect all of them. The model specifies
each operation (``raftcache.cache.ops``) as simply as possible, using a dict of entries that is
modified in place and rolled back when an operation fails.

- ``model``: the state of a group, and the effect of each operation.
- ``calls``, ``effects``, ``sizes``: Redis commands, logged effects and memory accounting.
- ``sessions``: the retention of idempotency sessions.
- ``semantics``: comparison of the code for collections with an independent model.
- ``generator``: random log entries.
- ``comparison``, ``replay``: comparison of a state machine and its evaluations with the model.
"""
