"""Value types and the algorithms on them.

- ``collection``: the base class of all values other than strings.
- ``btree``: the ordered container that stores the elements of a collection.
- ``packed``: the compact form in which a table stores a collection.
- ``meter``: measures and limits the CPU cost of commands.
- ``runs``: iteration and sorting during which a command can be suspended.
- ``member_map``: the layout of hashes and sets in that container.
- ``integers``, ``floats``: numbers stored as strings, with Redis's parsing and arithmetic.
- ``bitfield``: the arithmetic of ``BITFIELD``.
- ``geohash``: coordinates as sorted-set scores, and distances.
- ``hyperloglog``: Redis's HyperLogLog format and estimator.
- ``hashing``: the key hash that all replicas share.
"""
