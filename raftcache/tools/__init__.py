"""Client-side administration tools, used by the command line, tests and benchmarks.

- ``http_client``: sends HTTP requests to nodes.
- ``ca``: a certificate authority.
- ``formatting``: formats counts, lists and rebalancing progress.
- ``errors``: exceptions and exit statuses.
- ``event_loop``: runs a coroutine that a signal can interrupt.
- ``backup``: creates, verifies and restores backups.
- ``loadgen``: the load generator.
- ``tally``: the workload of the demos.
"""
