"""The systems of ``--system``: those with a name, and any function of somebody else's module.

The module of a system is imported when it is asked for, so that a program or package that one
system lacks does not stop the others.
"""

from __future__ import annotations

from importlib import import_module
from typing import Final

from jepsen_like.clients.target import Target
from jepsen_like.live.system import Factory, Options, StartError, System

SYSTEMS: Final = {
    "docker": "jepsen_like.live.systems.raftcache_containers:docker_system",
    "local": "jepsen_like.live.systems.raftcache_processes:local",
    "netns": "jepsen_like.live.systems.raftcache_processes:netns",
    "etcd": "jepsen_like.controls.etcd:etcd",
    "redis-replicated": "jepsen_like.controls.redis_replicated:redis_replicated",
    "pysyncobj": "jepsen_like.controls.stock_pysyncobj:pysyncobj",
}
"""Name -> module and function, which is a ``system.Factory``."""
MEMBERS: Final = frozenset(
    name
    for protocol in (Target, System)
    for name in {**protocol.__annotations__, **vars(protocol)}
    if not name.startswith("_")
)
"""The names that a system must have."""


def make(name: str, options: Options) -> System:
    """Create a system: one of ``SYSTEMS``, or that of a factory ``package.module:function``.
    ``StartError`` when there is none, or when it cannot run here."""

    def refuse(why: object) -> StartError:
        return StartError(f"--system {name}: {why}")

    place = SYSTEMS.get(name, name)
    module, separator, function = place.partition(":")
    if not separator:
        raise refuse(f"write package.module:function, or one of: {', '.join(sorted(SYSTEMS))}")
    try:
        factory: Factory = getattr(import_module(module), function)
        system = factory(options)
    except StartError:
        raise
    except Exception as error:
        if name in SYSTEMS and not isinstance(error, ImportError):
            raise
        raise refuse(f"{type(error).__name__}: {error}") from error
    if missing := sorted(x for x in MEMBERS if not hasattr(system, x)):
        raise refuse(
            f"{function} returned {system!r}, which lacks {', '.join(missing)}; ProcessSystem in"
            " jepsen_like.live.systems.processes has most of it"
        )
    return system
