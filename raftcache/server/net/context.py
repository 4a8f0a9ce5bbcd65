"""State shared by all listeners of a node."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftcache.cluster.service import Service
from raftcache.config.limits import Limits
from raftcache.config.memory import MAX_DEFAULT_CLIENTS
from raftcache.server.acl import Access
from raftcache.server.acl.audit import Audit
from raftcache.server.net.limits import ConnectionLimiter
lazy from raftcache.server.net.listener import Server

if TYPE_CHECKING:
    from raftcache.server.traces import Traces

type _Servers = dict[str, Server[Any]]


@dataclass(slots=True)
class ServerContext:
    service: Service
    limits: Limits
    clients: ConnectionLimiter = field(default_factory=ConnectionLimiter)
    access: Access = field(default_factory=Access)
    tcp_keepalive_s: float = 300.0
    native: bool = True
    """Whether to use the C fast path for common commands."""
    max_client_slots: int = MAX_DEFAULT_CLIENTS
    """The highest ``max_clients`` for which ``max_memory`` has a share."""
    traces: Traces | None = None
    servers: _Servers = field(default_factory=dict)
    """The node's servers, by protocol."""
    audit: Audit = field(init=False)

    def __post_init__(self) -> None:
        self.audit = Audit(self.service)
        self.clients.memory.attach(self.service.client_memory)
        self.clients.congestion.queues.append(self.service.queue_delay_s)
