"""Reads that bypass the log (Raft dissertation, section 6.4).

- ``read_index``: linearizable reads on the leader, using ReadIndex or a lease.
- ``follower_reads``: linearizable and bounded-staleness reads on followers.
"""
