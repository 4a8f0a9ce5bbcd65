"""Value types and the algorithms on them.

- ``collection``: the base class of all values other than strings.
- ``hashes``, ``lists``, ``sets``, ``sorted_sets``, ``streams``: its subclasses.
- ``btree``: the ordered container that stores the elements of a collection.
- ``meter``: measures and limits the CPU cost of commands.
- ``allowance``: limits their elapsed time and temporary memory.
- ``runs``: iteration and sorting during which a command can be suspended.
- ``member_map``: the layout of hashes and sets in that container.
- ``hashing``: the key hash that all replicas share.
"""
