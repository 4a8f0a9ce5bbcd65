"""Resumable streams of key changes, and reads that block until a key changes.

- ``watchers``: the clients on this node that watch a key or a prefix.
- ``cursors``: the tokens with which a client resumes a stream on any node.
- ``recorder``: maintains this node's histories, from its replicas or from other nodes.
- ``history``: the recent key changes of one group.
"""
