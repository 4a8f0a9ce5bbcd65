"""Generators of random requests for every protocol, and the clients that send them.

Commands and endpoints are selected from the server's own tables, so a new one is sent as soon as it
is declared.

- ``generator``: base class of the generators.
- ``redis_generator``, ``http_generator``, ``memcached_generator``: valid and invalid requests.
- ``collections``: generator of Redis commands on collections.
- ``testers``: clients that send these requests, and detect hangs and internal errors.
- ``contention``: Redis clients that contend for a few shared keys.
- ``shared_commands``: the commands of those clients, and their sequential specification.
- ``shared_keys``: checker that validates the replies of those clients against the log.
"""
