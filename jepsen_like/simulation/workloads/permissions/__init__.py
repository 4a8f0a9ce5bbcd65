"""A user whose ACL rules keep changing, and clients that use it on every protocol and code path.

- ``rules``: random ACL rules, and an independent model of what they permit.
- ``checker``: records the rules that each node has, and checks the nodes' decisions against them.
- ``clients``: the administrator and the user's clients.
"""
