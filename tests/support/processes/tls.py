"""A cluster that uses TLS on every kind of listener, and clients for it."""

import base64
import contextlib
import json
import os
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import redis

from raftcache.config.settings import PROTOCOLS
from raftcache.runtime import certificates, tls
from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import HOST, free_ports
from raftcache.tools.ca import CaDirectory
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

PASSWORD: Final = "the password in the file"
TOKEN: Final = base64.b64encode(f"default:{PASSWORD}".encode())
MAX_HANDSHAKES: Final = 20
_LOGIN: Final = f"default {PASSWORD}".encode()
HELLO: Final = {
    "http": b"GET /v1/keys/greeting HTTP/1.1\r\nHost: a\r\nAuthorization: Basic %b\r\n\r\n" % TOKEN,
    "resp": f'AUTH "{PASSWORD}"\r\nGET greeting\r\n'.encode(),
    "memcached": b"set a 0 0 %d\r\n%b\r\nget greeting\r\n" % (len(_LOGIN), _LOGIN),
}
"""The bytes that a client of each protocol sends to authenticate and read the key ``greeting``."""
GREETING: Final = b"good morning"


class Node:
    """A node's listeners and log."""

    def __init__(self, cluster: LocalCluster, position: int) -> None:
        self.process = process = cluster.nodes[position]
        self.url = process.url
        addresses = (process.url, process.resp, process.memcached)
        self.ports = {
            x: int(at.rpartition(":")[2]) for x, at in zip(PROTOCOLS, addresses, strict=True)
        }
        """The ports of the member's addresses, by protocol."""
        self.plain: dict[str, int] = {}
        self.unix: dict[str, Path] = {}

    def logged(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.process.log.read_text().split("\n")[:-1]]

    def wait_for_log(self, text: str, since: int = 0) -> None:
        """Wait for a log line that contains ``text``, starting at line number ``since``."""
        wait_until(lambda: any(text in str(line) for line in self.logged()[since:]), text)

    def wait_for_certificate(self, file: Path) -> None:
        """Wait until the node presents the certificate in ``file`` to clients."""
        address = HOST, self.ports["resp"]
        wait_until(lambda: ssl.get_server_certificate(address) == file.read_text(), str(file))


class TlsCluster:
    """A running TLS cluster.

    Attributes:
        strict: A node that requires client certificates and also has plaintext ports and Unix
            sockets.
        mixed: A node whose ports accept both TLS and plaintext.
        other: A node that accepts only TLS.
    """

    def __init__(self, cluster: LocalCluster, sockets: Path) -> None:
        assert cluster.certs is not None
        self.cluster = cluster
        self.certs = cluster.certs
        self.password_file = cluster.directory / "passwords"
        plain = dict(zip(PROTOCOLS, free_ports(3), strict=True))
        unix = {each: sockets / each for each in PROTOCOLS}
        with socket.socket(socket.AF_UNIX) as stale_socket:
            stale_socket.bind(str(unix["resp"]))
        binds = {f"{x}_bind": f"plain://{HOST}:{plain[x]}, unix:{unix[x]}" for x in PROTOCOLS}
        cluster.add_node({**binds, "tls_auth_clients": "yes"})
        cluster.add_node({"tls_only": False, "tls_auth_clients": "no", "tls_handshake_timeout": 2})
        self.other, self.strict, self.mixed = (Node(cluster, at) for at in range(3))
        self.strict.plain = plain
        self.strict.unix = unix
        self.foreign = CaDirectory(cluster.directory / "foreign")
        self.foreign.init()

    def issue(
        self, name: str, *, hosts: Sequence[str] = (), age_days: float = 0
    ) -> tuple[Path, Path]:
        """Issue a certificate that is valid for one day, starting ``age_days`` ago, and return its
        files.
        """
        ca = certificates.KeyPair.from_pem(*(x.read_bytes() for x in self.certs.files("ca")))
        issued_at = time.time() - age_days * certificates.DAY_S
        issued = certificates.issue(ca, name, issued_at, 1, hosts)
        cert, key = self.certs.files(name)
        cert.write_bytes(issued.certificate_pem)
        key.write_bytes(issued.key_pem)
        return cert, key

    def context(self, files: tuple[Path, Path] | None = None, *, with_cert: bool = True) -> Any:
        """Return a client context with strict verification.

        It presents ``files``, or a valid client certificate, unless ``with_cert`` is false.
        """
        cert, key = (
            x.read_bytes() if with_cert else None for x in files or self.certs.files("client")
        )
        context = tls.context(server=False, cert=cert, key=key, ca=self.certs.ca.read_bytes())
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    def connect(self, port: int, context: ssl.SSLContext | None = None) -> ssl.SSLSocket:
        return (context or self.context()).wrap_socket(connect_plain(port), server_hostname=HOST)

    @property
    def options(self) -> dict[str, Any]:
        """Connection options for redis-py."""
        cert, key = self.certs.files("client")
        files = {"ssl_ca_certs": self.certs.ca, "ssl_certfile": cert, "ssl_keyfile": key}
        return {"ssl": True, "password": PASSWORD, **{x: str(file) for x, file in files.items()}}

    def redis(self, node: Node) -> redis.Redis:
        return redis.Redis(HOST, node.ports["resp"], **self.options)

    @property
    def flags(self) -> list[str]:
        """TLS flags for curl, redis-cli and raftcache."""
        cert, key = self.certs.files("client")
        return ["--cacert", str(self.certs.ca), "--cert", str(cert), "--key", str(key)]


def connect_plain(port: int, source: str = HOST) -> socket.socket:
    return socket.create_connection((HOST, port), WAIT_TIMEOUT_S, (source, 0))


def read(connection: socket.socket, end: bytes = b"") -> bytes:
    """Read until ``end`` has arrived or the node closes the connection."""
    found = b""
    while (not end or end not in found) and (chunk := connection.recv(1 << 20)):
        found += chunk
    return found


def can_read_greeting(connection: socket.socket, protocol: str) -> bool:
    """Return whether a client can authenticate and read, first on the Python path and then on the
    fast path.
    """
    with connection:
        for request in (HELLO[protocol], HELLO[protocol].split(b"\r\n")[-2] + b"\r\n"):
            connection.sendall(HELLO["http"] if protocol == "http" else request)
            if GREETING not in read(connection, GREETING):
                return False
    return True


def run(*command: object, stdin: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command without the ``RAFTCACHE_`` variables of the test environment."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")
    }
    return subprocess.run(
        [*map(str, command)],
        input=stdin,
        env=inherited | environment,
        capture_output=True,
        text=True,
        timeout=3 * WAIT_TIMEOUT_S,
        check=False,
    )


RAFTCACHE: Final = (sys.executable, "-m", "raftcache")


def is_fully_replicated(cluster: LocalCluster) -> bool:
    status = cluster.wait_until_ready()
    return not status["move"] and all(len(x["replicas"]) == 3 for x in status["placement"])


@contextlib.contextmanager
def replaced_files(secured: TlsCluster, changes: dict[Path, bytes]) -> Any:
    """Temporarily replace the contents of files, waiting each time until all nodes have reloaded
    them.
    """
    nodes = secured.other, secured.strict, secured.mixed

    def write(contents: dict[Path, bytes]) -> None:
        since = [len(node.logged()) for node in nodes]
        for file, content in contents.items():
            file.write_bytes(content)
        for node, line in zip(nodes, since, strict=True):
            node.wait_for_log("file reloaded", line)
            # That line may concern the peer port, or only some of the files.
            node.wait_for_certificate(secured.certs.files("node")[0])

    before = {file: file.read_bytes() for file in changes}
    write(changes)
    try:
        yield
    finally:
        write(before)


def http_get(connection: socket.socket, path: str, *fields: str) -> bytes:
    with connection:
        head = "".join(f"{field}\r\n" for field in (f"GET {path} HTTP/1.0", *fields))
        connection.sendall(b"%bAuthorization: Basic %b\r\n\r\n" % (head.encode(), TOKEN))
        return read(connection)
