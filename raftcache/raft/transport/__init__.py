"""Authenticated connections between nodes.

- ``peers``: one connection per peer, shared by all groups.
- ``link``: the framing and the handshake phases of one connection.
- ``handshake``: the checks that decide whether an authenticated peer may connect.
- ``loading``: the reply of a node that is still loading its data.
- ``addresses``: known nodes and their addresses.
- ``conflicts``: detection of another cluster that lists this node as a member.
- ``secure_stream``: mutual TLS and peer authentication.
- ``credentials``: this node's secrets and certificates.
- ``identity``: the cluster ID and the latest incarnation (process start ID) of every node.
"""
