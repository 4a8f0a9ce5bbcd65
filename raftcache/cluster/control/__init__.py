"""Membership, rebalancing and leader placement.

- ``bootstrap``: creates a cluster from its initial members.
- ``reports``: the status reports that nodes exchange.
- ``agreement``: decides which values of the cluster-wide settings take effect.
- ``controller``: maintains the membership list, on the leader of group 0 (the metadata group).
- ``planner``: chooses the next replica to move.
- ``rebalance``: moves one replica at a time and tracks its progress.
- ``splitter``: decides when a group splits, and advances the stages of the split.
- ``budgets``: redistributes each node's memory among its groups. ``budget_planner``: computes the
  budgets.
- ``upgrades``: compares the replicas of different releases.
- ``upgrade_capacity``: keeps a node from starting if its upgrade would evict keys.
- ``decommission``: removes nodes, or rejects an unsafe removal.
- ``forced_recovery``: restarts groups that have lost their quorum.
- ``leader_balancer``: transfers leadership to the preferred node.
- ``health``: detects that this node is degraded.
- ``round_trips``: detects that this node is slow.
- ``shutdown``: stops a node without interrupting clients.
"""
