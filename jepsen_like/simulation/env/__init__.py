"""The simulated environment of a node.

- ``scheduler``: simulated time, the callback queue, and the recorded violations.
- ``process``: a node's process, with its clocks, event loop, crashes and pauses.
- ``links``: reachability, latency and packet loss between hosts.
- ``connection``: TCP connections over those links.
- ``network``: listeners, connection establishment, and network faults.
- ``tls``: a substitute for OpenSSL.
- ``disk``: file system calls, and the data that a crash keeps, tears or loses.
- ``runtime``: the ``Runtime`` of one simulated process.
- ``client_driver``: the ``Driver`` of the Python client.
"""
