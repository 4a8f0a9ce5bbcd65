"""A Django application that caches the results of queries on the models in ``RAFTCACHE_MODELS``.

- ``reads``: the decorator ``cached``, and explicit keys.
- ``connections``: the adapter.
- ``models``: the listed tables, the installation of their triggers, and the system check.
- ``apps``, ``management``: Django's entry points.
"""

from raftcache.postgres.django.reads import cached, invalidate, read, stats

__all__ = ["cached", "invalidate", "read", "stats"]
