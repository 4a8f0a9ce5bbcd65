"""Blocking commands, such as ``BLPOP``.

- ``blocked_clients``: the clients of this node that are blocked until a key has data.
- ``wait_queues``: the queues from which a group's leader serves blocked clients in arrival order.
"""
