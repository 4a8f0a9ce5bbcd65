"""Blocking commands, such as ``BLPOP``.

- ``blocked_clients``: the clients of this node that wait for elements.
- ``wait_queues``: the order in which a leader wakes blocked clients.
"""
