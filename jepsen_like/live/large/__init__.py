"""The large test: routine operations on full nodes of several gigabytes, under writes.

- ``probe``: runs a node, and measures it from the inside.
- ``cluster``: the nodes, and the figures that are collected from them.
- ``load``: the bulk writes.
- ``run``: the steps and their checks.
- ``contained``: the cgroup test, which is built on ``cgroup`` and ``uses``.
- ``command``: ``python -m jepsen_like large``.

The steps are:

- ``fill``: Writes until every group evicts, or writes ``--keys`` keys. Random writes then continue
  at ``--rate``.
- ``restart``: Restarts each node gracefully, and waits until it has caught up.
- ``downtime``: Stops a follower, and writes as much as the fill did, or ``--missed``, before it
  restarts.
- ``failover``: Restarts a follower, and pauses the leader as soon as that follower can vote.
- ``wipe``: Deletes a follower's data, and transfers leadership as soon as its copies are complete.
- ``shrink``: Shrinks up to half of the values to 30% of their size.
- ``backup``: Runs ``raftcache backup``.
- ``join``: Adds a fourth node, and waits for the replica moves, but not for a split.

Each step prints these columns:

- ``time``: Time until all nodes have caught up, plus 2 s. It fails after 3 minutes plus 10 per GB.
- ``outage``: Longest gap between acknowledged pipelines, normally 0.05 s. It fails above 15 s.
- ``stall``: CPU time of a started node's longest event-loop iteration, up to 10 ms too high.
- ``RSS``: Peak resident memory of a node. It fails above the bound.
- ``disk``: Peak size of a data directory. It fails above the recommended size.
- ``write``: Acknowledged keys and values. It fails below 90% of ``--rate`` in a restart.
- ``copies``: Completed snapshot transfers, out of those started. It fails on any but the first to a
  wiped or new replica.
- ``keys``: Number of keys afterward. It fails if a step loses over 10%.

The cgroup test
---------------

Each cgroup also holds the node's Lua workers, a health check every 5 s, and one
``raftcache status`` that keeps its memory.

The steps ``fill``, ``backup``, ``restart`` and ``wipe`` are followed by these:

- ``stall``: Requests 200 KB, as 1 value and then as 50, on 1,000 connections of each node that
  never read.
- ``connect``: Opens 1,000 TLS connections to each node, 200 at a time, and reads 20 KB on each.
  They stay open.
- ``burst``: Writes 200 KB, or 3 times 20 KB, on all these connections at once, and reads the value.
  The steady writes may wait for 30 s.
- ``single``: Sends each use to the leader.
- ``parallel``: Sends each use to all three nodes at once.
- ``copy``: Sends each use to two nodes, as soon as the third begins to receive a full copy.

A *use* is a large request of an ordinary application. The cache is filled again before each.

- ``workers``: 8 slow scripts of a restricted user, which run in Lua workers.
- ``multi``, ``multi-20mb``: ``MULTI`` with 100,000 small values, or with 20 MB.
- ``hgetall``, ``keys``: A reply with a hash of 42 MB, or with 300,000 names.
- ``many``: Django's ``set_many`` and ``get_many`` of 20 MB.
- ``lrange``: ``LRANGE`` and ``DEL`` of 20 MB in ``MULTI``.
- ``drain``: BullMQ's ``drain()`` of 50,000 jobs. Its script holds the group, so small requests may
  wait for 20 s instead of 6 s.
- ``smembers``, ``zunionstore``: ``SMEMBERS`` in a script, or a union, of 200,000 members.
- ``set-8mb``, ``set-1mb``: 16 simultaneous writes of 8 MB, or 100 of 1 MB.
- ``http-put``, ``mc-set``: The same two, over HTTP and memcached.
- ``http-get``, ``http-batch``, ``mc-get``: Simultaneous reads of 1,000 values of 16 KB: 40 by
  ``/v1/batch/get``, 20 by ``/v1/batch``, or 40 over memcached.

With ``--small-limits``, the nodes have ``contained.SMALL_LIMITS`` and thus a larger capacity. The
connections are fewer, and the uses smaller (``uses.SMALL_USES``).

Each step prints the ``payload``, which is the share of keys and values in the limit, and the
``margin``. That is the share that remained at the ``peak`` of any cgroup. The peak is the sum of
these columns, and excludes the page cache:

- ``node``: The node's resident memory, including its code. The kernel records its peak.
- ``helpers``: Memory of the other processes. This and the next two are sampled every 20 ms.
- ``kernel``, ``sockets``: Kernel memory, and socket buffers.

The test fails if a process is killed, a margin is below 3%, or a request fails. Only requests to a
node that restarts may fail.
"""
