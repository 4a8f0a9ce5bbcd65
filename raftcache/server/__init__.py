"""Client-facing servers.

Layers, each of which may import only those listed after it:

- ``frontends``: starts and stops all listeners of a node.
- ``http``: the HTTP API and the dashboard.
- ``permissions``: the permissions that HTTP and memcached requests require.
- ``net``: connection handling that all protocols share.
- ``acl``: users, authentication and the audit log.
- ``metrics``: Prometheus metrics. ``traces``: OpenTelemetry spans. ``recaching``: early
  recomputation of values that are about to expire.
"""
