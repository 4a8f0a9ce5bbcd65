"""Startup and shutdown of a node's client listeners."""

import asyncio
from typing import Any

from raftcache.cluster.service import Service
from raftcache.config import Settings
from raftcache.config.load import blame
from raftcache.runtime.file_watcher import WatchedFiles
from raftcache.runtime.output import LogFile
from raftcache.server.acl import Access, User
from raftcache.server.acl.audit import Audit
from raftcache.server.acl.file import watch_passwords, watch_users
from raftcache.server.acl.rules import describe
from raftcache.server.http import AllowedHosts, HttpServer
from raftcache.server.metrics import Metrics
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from raftcache.server.net.memory_budget import ClientMemoryBudget
from raftcache.server.net.tls import TlsManager
lazy from raftcache.runtime.tls_files import TlsFiles
lazy from raftcache.server.traces import Traces


class FrontEnds:
    """The client listeners of a node: HTTP, and those that ``compat.install`` adds."""

    def __init__(
        self, service: Service, settings: Settings, metrics: Metrics, *, native: bool
    ) -> None:
        """Create the servers without binding any address. ``native`` enables the fast path."""
        self._settings = settings
        access = Access(settings.password, metrics.auth_failures)
        self._access = access
        access.attach(service, from_log=settings.users_file is None)
        self._warnings = warnings = service.warnings
        self._watched: list[WatchedFiles[Any]] = []
        if settings.users_file is not None:
            users = watch_users(service.runtime, settings, self._on_users)
            self._on_users(users.value)
            access.reload = users.check
            self._watched.append(users)
        else:
            warnings.fingerprints["users_file"] = b""
        memory = ClientMemoryBudget(settings.max_memory_clients)
        clients = ConnectionLimiter(settings.max_clients, memory, settings.login_timeout)
        metrics.clients = lambda: clients.count
        metrics.refusals = clients.overload.failures
        service.problems.sources.append(clients.overload.problems)
        metrics.waiting_connections = lambda: clients.waiting + len(clients.delayed)
        context = ServerContext(service, settings, clients, access, settings.tcp_keepalive, native)
        context.max_client_slots = settings.connection_bytes // settings.client_bytes
        self._audit = context.audit = Audit(service, settings.log_rate_limit)
        self._audit_log: LogFile | None = None
        if settings.audit_log is not None:
            with blame("audit_log", f"open {settings.audit_log}"):
                self._audit_log = LogFile(settings.audit_log, settings.max_audit_log)
            self._audit.write = self._audit_log.write
        service.topology.on_join = self._audit.join
        metrics.audit_counts = self._audit.counts
        if settings.traces_endpoint is not None:
            context.traces = Traces(settings.traces_endpoint, settings.node, service.wall)
            service.forwarder.trace = context.traces.forwarded
        self._traces = context.traces
        self._hosts = AllowedHosts(settings.host_names)
        context.servers["http"] = HttpServer(context, metrics.front_end("http"), self._hosts)
        self.context = context
        self._tls: TlsManager | None = None
        if settings.tls_cert_file is not None:
            self._tls = TlsManager(
                service.runtime, settings, self._on_tls_files, warnings.credentials.watched
            )
            warnings.sources.append(self._tls.problems)
            self._watched.append(self._tls.watched)
        if settings.password_file is not None:
            watched = watch_passwords(service.runtime, settings, self._on_passwords)
            access.set_passwords(watched.value)
            self._watched.append(watched)
        warnings.sources += (each.problems for each in self._watched)
        warnings.compare_confidential("the password", access.configured)
        mode = settings.tls_auth_clients
        warnings.fingerprints["tls_auth_clients"] = b"" if mode == "no" else mode.encode()
        if mode == "yes":
            warnings.fingerprints["tls_only"] = b"true" if settings.tls_only else b""

    def _on_users(self, users: dict[bytes, User]) -> None:
        self._access.set_users(users)
        self._warnings.compare_confidential("users_file", map(describe, users.values()))

    def _on_passwords(self, passwords: list[bytes]) -> None:
        self._access.set_passwords(passwords)
        self._warnings.compare_confidential("the password", self._access.configured)

    def _on_tls_files(self, files: TlsFiles) -> None:
        self._hosts.certificate_names = files.dns_names
        if self._settings.tls_auth_clients != "no":
            self._warnings.fingerprints |= files.fingerprints

    async def start(self) -> None:
        """Bind all configured addresses and start accepting connections.

        Raises:
            OSError: An address cannot be bound.
        """
        for protocol, server in self.context.servers.items():
            for bind in self._settings.binds(protocol):
                with blame(self._settings.listen_setting(protocol, bind), f"listen on {bind}"):
                    if bind.scheme == "unix":
                        await server.start_unix(bind.host, int(self._settings.unix_socket_mode, 8))
                    else:
                        tls = self._tls if bind.scheme == "tls" else None
                        await server.start(bind.host, bind.port, tls)
        for watched in self._watched:
            watched.start()

    async def drain(self, grace_s: float) -> None:
        """Finish in-flight requests within ``grace_s`` seconds, then close all connections."""
        await asyncio.gather(*(server.drain(grace_s) for server in self.context.servers.values()))

    async def close(self) -> None:
        """Close all listeners and connections immediately."""
        for watched in self._watched:
            watched.stop()
        for server in reversed(self.context.servers.values()):
            server.close()
        if self._traces is not None:
            self._traces.close()
        if self._audit_log is not None:
            self._audit_log.close()
            self._audit_log = self._audit.write = None
