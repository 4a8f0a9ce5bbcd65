"""ACLs are enforced on every code path. The helpers are in ``tests.support.acl``.

- ``test_no_way``: the property, and mistakes that it has to find.
- ``test_ports``, ``test_audit``: users at the HTTP and the memcached port; the audit log.
"""
