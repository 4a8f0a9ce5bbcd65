"""Model-based test clients (*testers*), which send every command and check each reply.

There is a tester for every protocol. Each tester owns its keys, so a small model can predict its
replies. The models follow the documentation and share no code with the server. Commands and
endpoints are selected from the server's own tables, so a new one is exercised as soon as it is
declared, and a test fails until the model covers it.

- ``keyspace_state``: one possible state of a tester's keys, shared by all protocols.
- ``tester``: base class that tracks possible states, failures and violations.
- ``redis_model``: model of the Redis commands.
- ``redis_generator``: generator of valid and invalid Redis commands.
- ``collections``: generator of collection commands, whose replies are not modeled.
- ``redis_tester``: tester for the Redis API.
- ``http_model``: model of the HTTP API.
- ``http_tester``: request generator and tester for the HTTP API.
- ``memcached_model``: model of the memcached text, meta and binary protocols.
- ``memcached_generator``: generator of memcached commands.
- ``memcached_tester``: tester for the memcached API.
- ``transcripts``: fixed sequences of requests on several connections, with their replies.
- ``contention``: Redis clients that contend for a few shared keys.
- ``shared_commands``: the commands of those clients, and their sequential specification.
- ``shared_keys``: checker that validates the replies of those Redis clients against the log.
"""
