"""Application of log entries and evaluation of reads.

- ``state_machine``: ``Machine``, which applies log entries and serves reads.
- ``registry``: the declared properties of each operation.
- ``written_keys``: the keys that an operation may change.
- ``cost``: estimates of the time to apply operations, used to limit the size of a log entry.
- ``sessions``: cached results of earlier writes, for idempotent retries.
- ``apply``: single-key operations.
- ``execute``: runs the handlers of ``compat.redis.commands``.
- ``transaction``: atomic operations within one group.
- ``overlay``: evaluates Redis commands and scripts once, at the leader.
- ``effects``: validates and installs the outcome of that evaluation on every replica.
- ``staging``: spreads large effects over several log entries.
- ``fiber``: suspends long-running evaluation, so that the event loop keeps running.
- ``reply_limit``: limits on the replies of writes, checked before the commit.
- ``participant``: a group's role in two-phase commit.
- ``snapshot``: encoding and decoding of the whole state.
- ``records``: keys with complete values of any size, for backups.
"""
