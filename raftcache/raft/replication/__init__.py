"""Log replication (Raft, section 5.3).

- ``batching``: scheduling of log entries.
- ``replication``: sending and validating the engine's AppendEntries messages and their replies.
- ``thrifty``: selection of the followers that receive new entries first.
- ``link_delay``: detection of slow links.
- ``lag``: detection of followers that are too far behind.
- ``progress``: per-follower flow control and health.
- ``quiescence``: heartbeats of groups that have nothing to replicate.
"""
