"""Helpers for tests of users and ACLs.

- ``world``: a simulated cluster with keys and channels that records changes to them.
- ``calls``: a sample call of each command and endpoint.
- ``code_paths``: the code paths through which a call can be sent.
- ``oracle``: an independent model of permissions. It imports none of the server's checks.
- ``http``, ``simulated_client``: HTTP and RESP clients for a simulated cluster.
"""
