"""Third-party systems that validate the harness: correct ones must pass, others must fail.

- ``etcd``: Debian's etcd-server, which is linearizable by default.
- ``redis_replicated``: Debian's redis-server, with asynchronous replication and Sentinel.
- ``stock_pysyncobj``: a ``ReplDict`` of unmodified PySyncObj.
- ``stock_node``: the process of one PySyncObj node.
- ``comparison``: ``make compare``, which isolates the leaders of raftcache, etcd and Redis.
- ``programs``: finds or downloads the programs of the comparison.

``schedules/`` contains fault schedules that reproduce in seconds what random faults trigger only
occasionally:

- ``isolated-leader``: the leader is partitioned from its peers for 5 s, but clients can still reach
  it.
- ``amnesia``: n3 is partitioned, and n2 is killed and restarted. Then n3 reconnects and n1 is
  partitioned. The remaining majority has the writes acknowledged in the meantime only if n2
  persisted them.
- ``refused-leader``: the leader's connections are reset and refused for 2 s, four times.

etcd and Redis run in network namespaces, which require root. Their nodes advertise one address to
all peers, so the fault proxy cannot identify the source of a connection. PySyncObj runs on loopback
behind the fault proxy.
"""
