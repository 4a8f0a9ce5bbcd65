"""Lookup of ``--system`` values: built-in names and ``package.module:function`` factories.

A system's module is imported on demand, so a missing dependency of one system does not affect the
others.
"""

from importlib import import_module
from typing import Final

from jepsen_like.clients.target import Target
from jepsen_like.live.system import StartError, System, SystemFactory, SystemOptions

SYSTEMS: Final = {
    "docker": "jepsen_like.live.systems.raftcache_containers:DockerRaftcache",
    "local": "jepsen_like.live.systems.raftcache_processes:local",
    "netns": "jepsen_like.live.systems.raftcache_processes:netns",
    "etcd": "jepsen_like.controls.etcd:etcd",
    "redis-replicated": "jepsen_like.controls.redis_replicated:RedisReplicated",
    "pysyncobj": "jepsen_like.controls.stock_pysyncobj:StockPySyncObj",
}
"""The ``module:name`` path of each built-in ``system.SystemFactory``."""
RAFTCACHE_SYSTEMS: Final = ("docker", "local", "netns")
REQUIRED_ATTRIBUTES: Final = frozenset(
    name
    for protocol in (Target, System)
    for name in {**protocol.__annotations__, **vars(protocol)}
    if not name.startswith("_")
)


def create_system(name: str, options: SystemOptions) -> System:
    """Create the system that ``--system`` names, or raise ``StartError``."""

    def start_error(reason: object) -> StartError:
        return StartError(f"--system {name}: {reason}")

    path = SYSTEMS.get(name, name)
    module, separator, function = path.partition(":")
    if not separator:
        raise start_error(
            f"expected package.module:function or one of {', '.join(sorted(SYSTEMS))}"
        )
    try:
        factory: SystemFactory = getattr(import_module(module), function)
        system = factory(options)
    except StartError:
        raise
    except Exception as error:
        if name in SYSTEMS and not isinstance(error, ImportError):
            raise
        raise start_error(f"{type(error).__name__}: {error}") from error
    if missing := sorted(x for x in REQUIRED_ATTRIBUTES if not hasattr(system, x)):
        raise start_error(
            f"{function} returned {system!r}, which lacks {', '.join(missing)};"
            " jepsen_like.live.systems.processes.ProcessSystem provides most of the interface"
        )
    return system
