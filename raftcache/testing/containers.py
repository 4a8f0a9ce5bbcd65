"""Testcontainers support. Requires the ``testcontainers`` package (https://testcontainers.com)."""

from typing import Any

from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import HttpWaitStrategy


class RaftcacheContainer(DockerContainer):
    """A container that runs a single raftcache node without authentication.

    ``start`` returns when the node is ready. Configure the node with environment variables, for
    example ``.with_env("RAFTCACHE_MAX_MEMORY", "64mb")``.

    Args:
        image: Name of an image built from docker/Dockerfile.
        **options: Additional arguments for ``DockerContainer``.
    """

    def __init__(self, image: str = "raftcache", **options: Any) -> None:
        super().__init__(image, **options)
        self.with_env("RAFTCACHE_NODE", "n1")
        self.with_env("RAFTCACHE_MEMBERS", "n1=localhost:7000/localhost:8000/localhost:6379")
        self.with_env("RAFTCACHE_FIXED_MEMBERSHIP", "true")
        self.with_env("RAFTCACHE_PEER_BIND", "127.0.0.1:7000")
        self.with_env("RAFTCACHE_ALLOW_UNAUTHENTICATED", "true")
        self.with_exposed_ports(6379, 8000, 11211)
        self.waiting_for(HttpWaitStrategy(8000, "/readyz"))

    @property
    def redis_url(self) -> str:
        """The ``redis://`` URL of the running container."""
        return f"redis://{self.get_container_host_ip()}:{self.get_exposed_port(6379)}"

    @property
    def http_url(self) -> str:
        """The HTTP base URL of the running container."""
        return f"http://{self.get_container_host_ip()}:{self.get_exposed_port(8000)}"

    @property
    def memcached_address(self) -> tuple[str, int]:
        """The host and port of the running container for memcached clients."""
        return self.get_container_host_ip(), int(self.get_exposed_port(11211))
