"""Test clients: Jepsen-style processes, request generators, key management and protocols.

The clients run on any event loop and use a clock supplied by the caller, so real clusters
(``jepsen_like.live``) and simulated ones (``jepsen_like.simulation``) share the same code.

``target``              interface of the system under test, and its operations
``host``                the environment of the feature workloads (``jepsen_like.workloads``)
``worker``              executes, retries and records one operation at a time
``workloads``           random request generation
``collections``         command generation for hashes, lists, sets, sorted sets and streams
``keys``                key life cycle, from the first operation until the history is complete
``measurements``        per-second throughput, latency and failure statistics
``connection``          pipelined and request-response connections, for all protocols
``http_connection``     HTTP/1.1 over a request connection
``event_stream``        parser for the server-sent events of a watch stream
``http_client``         client for the raftcache HTTP API
``python_client``       adapter for raftcache's Python client
``resp``                encoding of RESP commands and parsing of RESP2 and RESP3 replies
``resp_client``         RESP client, and a connection that receives push messages
``memcached_protocol``  encoding of memcached requests and parsing of replies
``memcached_client``    client for the memcached classic and meta commands
``protocols``           client factory and unsupported operations of each protocol
"""
