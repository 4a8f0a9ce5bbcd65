"""Leader election (Raft, section 5.2) and transfer (Raft dissertation, section 3.10).

- ``election``: election timeouts, PreVote, RequestVote and withholding votes during a lease.
- ``leadership_transfer``: planned changes of leader, using ``TimeoutNow``.
"""
