"""Controls: systems of others, of which the right ones must be acquitted, the wrong ones convicted.

``etcd``              Debian's etcd-server, linearizable by default
``redis_replicated``  Debian's redis-server: a primary and its replicas, with Sentinel
``stock_pysyncobj``   a ``ReplDict`` of PySyncObj as shipped
``stock_node``        the process of one of its nodes

``schedules/`` has faults that show in seconds what random faults show now and then:

``isolated-leader``   the leader is cut off for 5 s, but its clients still reach it
``amnesia``           n3 is cut off; n2 dies and comes back; then n3 returns and n1 is cut off. The
                      majority that is left has the writes acknowledged meanwhile only if n2 kept
                      them on its disk
``refused-leader``    connections of the leader are reset and refused for 2 s, four times

etcd and Redis run in network namespaces, which need root: their nodes advertise one address to all
peers, so the fault proxy cannot identify the source of a connection. PySyncObj runs on loopback
behind the fault proxy. ``benchmarks/`` starts etcd and Redis with these classes on plain loopback.
"""
