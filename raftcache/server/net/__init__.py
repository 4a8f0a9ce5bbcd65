"""Connection handling that all client protocols share.

- ``listener``: binds addresses, closes idle connections, and drains at shutdown.
- ``accept_queue``: the order and pace in which new connections are served.
- ``tls``: the server certificate, handshakes, and the encrypting transport.
- ``connection``: the base class of client connections: reading, fairness and closing.
- ``identity``: the login state of a connection.
- ``memory_account``: the memory use of a connection.
- ``output_buffer``: writes replies no faster than the client reads them.
- ``limits``: the limit on the number of clients.
- ``memory_budget``: the limit on their memory.
- ``memory_queue``: the order in which requests and replies wait for that memory.
- ``overload``: reports the limits that refuse or delay clients.
- ``fastpath``: batches common commands from all connections of a listener in C.
- ``scan``: paginates key scans so that cursors reveal nothing about keys hidden by ACLs.
- ``arrival``: the arrival times of commands, from which deadlines are measured.
- ``cross_protocol``: detects input in another protocol, such as a TLS handshake.
- ``context``: the node and the objects that all listeners share.
"""
