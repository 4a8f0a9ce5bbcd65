"""Runs with production settings, a full cache, and one fault that never heals.

- ``faults``: the faults, and the events during them.
- ``probes``: every kind of request that must succeed during the fault.
- ``run``: the cluster, its load, and the verdict.

The cluster has 3 to 9 nodes, production timeouts and a full cache. With three zones and three
replicas, every group must stay in all zones, even in a dead one.

Two in three of these runs add an *event* at a random time during the fault. It lasts for up to five
election timeouts.

- ``election``: A leader is isolated, or killed and restarted with its disk.
- ``restart``: All running nodes are killed, and restart with their disks at different times.
- ``none``: No event, because one could end a stall that the fault has caused.

Every kind of request must succeed at every node *during* the fault, and only a node with a full or
hung disk may be unready. Service is expected within 5 s and three election timeouts, and stable
leaders and full redundancy 5 s later. Taking 10 times as long is a violation. These times count
from the end of the event, plus ``restart_wait`` if a restarted node may be unable to reach a peer.
If all disks are slow, they are 10 s longer, ``default_timeout`` is 30 s, and no group splits.

The run then checks the verdict on stops. At least 10 s after the fault and the event, it queries a
random node, kills one that the node permits, and requires service within the same limits. One run
in four does so during the repair. The summary counts the answers per fault. Before the fault,
during mere delays, and after everything has healed, all nodes must permit any stop.
"""
