"""Commands on keys of any type, and cross-group commands.

- ``keys``: ``DEL``, ``DBSIZE``, ``FLUSHDB`` and ``OBJECT``.
- ``scan``: ``SCAN``, ``KEYS`` and other keyspace-wide commands.
- ``blocking``: ``BLPOP`` and the other blocking commands.
- ``cross_group``: pops and moves whose keys are in several groups.
"""
