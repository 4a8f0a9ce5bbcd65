"""The ``ready`` command, a container health check for the local node.

The check runs every few seconds, so it imports only a few standard library modules. Importing Typer
and ``http_client`` would make it several times slower. Like a Kubernetes probe, it does not verify
the node's certificate, which is not valid for the probed address. It sends no password.
"""

import os
import socket
import sys
from typing import Final, NoReturn
lazy import json
lazy import ssl

lazy import typer

from raftcache.common.terminal import echo
lazy from raftcache.common.config_file import read_config

HELP: Final = """Check whether the local node is ready. Intended for health checks.

The node's address is read from the environment and from the configuration file: --config,
RAFTCACHE_CONFIG, or /etc/raftcache/node.toml. Without any of them, all nodes in the subdirectories
of /etc/raftcache are checked. If a node requires client certificates, the command
presents the node's own certificate.

Exit status: 0 if the node is ready; 1 otherwise, in which case the reason is printed.
"""
TIMEOUT_S: Final = 2.5
_NODE_CONFIG_PATH: Final = "/etc/raftcache/node.toml"


class _Settings:
    """A minimal reader that returns the node's settings as strings."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._file_settings = {}
        if self._path != _NODE_CONFIG_PATH or os.path.exists(self._path):
            self._file_settings = read_config(self._path)

    def get(self, name: str) -> str:
        """Return a setting from the environment or the file, or an empty string if it is unset."""
        if value := os.environ.get(f"RAFTCACHE_{name.upper()}"):
            return value
        found = (
            self._file_settings.get(name) or self._file_settings.get(name.replace("_", "-")) or ""
        )
        if found and name.endswith("_file"):
            return os.path.join(os.path.dirname(self._path), found)
        return ",".join(found) if isinstance(found, list) else str(found)

    def address(self) -> str:
        """Return the node's HTTP address as advertised to clients."""
        node_id = self.get("node") or socket.gethostname()
        if address := self.get("address"):
            return address.split("/")[1]
        configured = os.environ.get("RAFTCACHE_MEMBERS") or self._file_settings.get("members", ())
        if isinstance(configured, str):
            pairs = (part.partition("=") for part in configured.split(",") if part.strip())
            members = {name.strip(): addresses.split("/")[1] for name, _, addresses in pairs}
        else:
            members = {each["id"]: each["http"] for each in configured}
        return members.get(node_id, f"{socket.gethostname()}:8000")

    def listener(self) -> tuple[str, bool]:
        """Return the address to probe, preferably a plaintext one, and whether it uses TLS."""
        binds = [part.strip() for part in self.get("http_bind").split(",") if part.strip()]
        for bind in binds:
            if bind.startswith("plain://"):
                return bind.removeprefix("plain://"), False
        ports = [bind for bind in binds if not bind.startswith(("unix:", "/"))]
        address = ports[0].removeprefix("tls://") if ports else self.address()
        return address.strip(), bool(self.get("tls_cert_file"))


def _probe(settings: _Settings, path: str) -> tuple[bool, str]:
    """Request ``path`` and return whether the status is 200, along with a message."""
    address, tls = settings.listener()
    host, _, port = address.rpartition(":")
    host = "127.0.0.1" if host in ("0.0.0.0", "[::]") else host.strip("[]")  # both include IPv4
    try:
        with (
            socket.create_connection((host, int(port)), TIMEOUT_S) as plain,
            _wrap_tls(plain, settings) if tls else plain as connection,
        ):
            connection.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
            response = b"".join(iter(lambda: connection.recv(65536), b""))
    except OSError as error:
        return False, f"{address}: {error.strerror or error}"
    head, _, body = response.decode(errors="replace").partition("\r\n\r\n")
    if body.startswith("{"):
        body = json.loads(body)["detail"]
    return head.split()[1:2] == ["200"], body.strip() or f"{address}: no response"


def _wrap_tls(connection: socket.socket, settings: _Settings) -> socket.socket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if settings.get("tls_auth_clients") == "yes":
        context.load_cert_chain(settings.get("tls_cert_file"), settings.get("tls_key_file") or None)
    return context.wrap_socket(connection)


def _local_configs() -> list[str]:
    directory, name = os.path.split(_NODE_CONFIG_PATH)
    if os.path.exists(_NODE_CONFIG_PATH) or not os.access(directory, os.R_OK):
        return [_NODE_CONFIG_PATH]
    nested = (os.path.join(directory, node, name) for node in sorted(os.listdir(directory)))
    return [*filter(os.path.exists, nested)] or [_NODE_CONFIG_PATH]


def check(alive: bool = False, config: str | None = None, replicated: bool = False) -> NoReturn:
    """Probe the local node, print the result, and exit with status 0 if it is healthy."""
    path = "/readyz?replicated=true" if replicated else "/healthz" if alive else "/readyz"
    config = config or os.environ.get("RAFTCACHE_CONFIG")
    try:
        configs = [config] if config else _local_configs()
        ok, message = min(_probe(_Settings(each), path) for each in configs)
    except (OSError, ValueError, LookupError, TypeError) as error:
        ok = False
        message = f"cannot determine the node's address from its configuration: {error}"
    echo(message)
    sys.exit(0 if ok else 1)


def add_to(app: typer.Typer) -> None:
    def ready(
        alive: bool = typer.Option(
            False, "--alive", help="Check only that the node responds (liveness)."
        ),
        config: str | None = typer.Option(None, metavar="FILE", help="Node configuration file."),
        replicated: bool = typer.Option(
            False, "--replicated", help="Also require that it is safe to stop a node."
        ),
    ) -> None:
        check(alive, config, replicated)

    app.command(help=HELP)(ready)
