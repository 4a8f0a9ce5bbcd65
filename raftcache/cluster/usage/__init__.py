"""The *usage report*: keys, memory and recent traffic by prefix. Nothing here is replicated.

- ``reporter``: collects the figures of all nodes.
- ``summary``: finds prefixes and adds up their figures.
- ``requests``: samples the keys of this node's clients.
- ``traffic``: stores the samples of the last minute in bounded memory.

Traffic counts each key of each request, in each of its steps. Deletions and scripts count as
writes, except ``EVAL_RO``. The hit ratio excludes scripts and commands such as ``SUNION``. Flushes,
restores and expirations are not counted. After a minute, the estimate for a prefix with a tenth of
the traffic is typically within 5%. Sampling uses less than 4 MB, and 2% of a busy node's work.
"""
