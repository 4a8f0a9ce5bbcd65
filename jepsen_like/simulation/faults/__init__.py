"""Fault injection.

- ``injector``: starts each scheduled fault and heals all faults at the end.
- ``context``: the cluster operations that faults use, and the limits that keep a run recoverable.
- ``atlas``: tracks which node holds which data, and so which disks may be lost.
- ``network``, ``process``, ``disk``, ``raft``: the basic fault types.
- ``state``: state machine failures and silent corruption.
- ``triggered``: faults that start when the code under test reaches a coverage mark.
- ``config``: restarts with different settings, both valid and invalid.
- ``membership``: nodes that join, leave, fail permanently or return.
- ``splits``: splits of groups, with faults at their steps.
- ``force_recovery``: loss of a majority's data, followed by forced recovery.
"""
