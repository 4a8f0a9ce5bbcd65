"""Application of log entries and evaluation of reads.

- ``state_machine``: ``Machine``, which applies log entries. ``reader``: serves reads.
- ``registry``: the declared properties of each operation.
- ``written_keys``: the keys that an operation may change.
- ``growth``: the evictable bytes that an operation adds.
- ``cost``: estimates of the time to apply operations, used to limit the size of a log entry.
- ``sessions``: cached results of earlier writes, for idempotent retries.
- ``horizons``: the dates of writes whose results were dropped.
- ``apply``: single-key operations.
- ``export``: reads of whole collections.
- ``transaction``: atomic operations within one group.
- ``effects``: validates and installs the outcome of a leader's evaluation on every replica.
- ``staging``: spreads large effects over several log entries.
- ``fiber``: suspends long-running evaluation, so that the event loop keeps running.
- ``long_replies``: replies whose encoding is deferred.
- ``reply_limit``: limits on the replies of writes, checked before the commit.
- ``participant``: a group's role in two-phase commit.
- ``shares``: the vote on each transaction of a conditional epoch.
- ``vote_receipts``: recent yes votes, from which lost results are recovered.
- ``snapshot``: encoding and decoding of the whole state.
- ``records``: keys with complete values of any size, for backups.
"""
