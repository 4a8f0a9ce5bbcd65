"""Delivery of a request to the cluster: node selection, retries and failover.

- ``dispatcher``: the entry point of requests. ``tracing``: their OpenTelemetry spans.
- ``call``: attempts, failover, hedging and outages.
- ``pool``: discovery, the connection pool and other state that requests share.
- ``routes``: the slot map, which selects the node for a request.
- ``comparison``: the detection of a slow node.
- ``request``: requests, and what a response proves about their outcome.
"""
