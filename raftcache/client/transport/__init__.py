"""Connections to a node, and I/O in threads or asyncio tasks.

- ``connection``: HTTP/1.1 on a non-blocking socket. ``tls``: its encryption.
- ``credentials``: the password and TLS files.
- ``budget``: the token bucket for retries and new connections.
- ``drivers``, ``asyncio_driver``: waiting in a thread or in an asyncio task.
- ``subtasks``: overlapping attempts in one thread.
- ``threads``: background threads, also under gevent and eventlet.
"""
