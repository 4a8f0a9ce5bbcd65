"""Stored entries: lookup, eviction, expiration and iteration.

- ``store``: ``Cache``, which keeps the entries within their memory budget.
- ``table``: the entries, indexed by key, by expiration time and by eviction order.
- ``divided``: the two tables of a group that is splitting.
- ``eviction``: the eviction policies.
- ``protection``: the key names that are protected from eviction.
- ``refresh_leases``: leases that let one client recompute a value.
- ``notifications``: keyspace notifications.
- ``scan``: iteration over keys, in key order or hash order.
- ``glob``: glob-style key patterns.
- ``hash_slots``: the Redis Cluster hash slot of a key.
- ``ring``: the consistent hash ring that assigns slots to groups.
"""
