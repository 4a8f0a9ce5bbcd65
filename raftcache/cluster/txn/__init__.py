"""Transactions on keys of several groups.

- ``sequencer``: schedules the transactions of all nodes, and merges them into epochs.
- ``epochs``: commits several transactions as one, except those whose condition fails.
- ``evaluator``: the interface for operations whose effects depend on several groups.
- ``coordinator``: two-phase commit, and recovery after a coordinator fails.
- ``resolver``: determines the results that another node's sequencer did not return.
- ``rerouting``: continues a pipeline that turns out to need several groups.
- ``manifests``: the data that a commit logs for the resolver.
- ``slices``: splits a transaction into the parts that each group executes.

An atomic batch or an ``MSET`` on keys of several groups takes these steps:

1. ``Router.sequence`` sends it to the sequencer as a batch. On the fast path, ``enqueue_pipeline``
   (``raftcache/native/dispatch.c``) adds an ``MSET`` to the ``SEQUENCED_BATCH``, which goes to
   ``Router.submit_batch``.
2. ``Sequencer.submit`` queues it, and merges it with other transactions into an ``Epoch``, which is
   a ``Coordinator``.
3. ``Coordinator._attempt`` collects the votes. The transaction is committed once every group has
   logged a yes vote.
4. The result returns to the client while ``Transactions.decide`` sends the decision, which releases
   the locks.

The receiving node coordinates a large or read-only transaction itself (``Sequencer.atomically``).

If the client disconnects, ``ClientConnection.on_client_eof`` marks the request as abandoned. A
reset also cancels an HTTP handler. The sequencer and the coordinator use their own contexts, so
they continue, and the result is discarded. The mark matters only if the sequencer's reply is lost.
``Resolver.resolve`` then determines the outcome, and does not resubmit an abandoned transaction.
"""
