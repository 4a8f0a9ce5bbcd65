"""A cluster that uses TLS on every kind of listener, and clients for it."""

from __future__ import annotations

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
from raftcache.testing.local_cluster import Cluster
from raftcache.testing.ports import HOST, free_ports
from raftcache.tools.ca import Directory
from tests.support.waiting import LIMIT_S, until

PASSWORD: Final = "the password in the file"
TOKEN: Final = base64.b64encode(f"default:{PASSWORD}".encode())
MOST_HANDSHAKES: Final = 20
_LOGIN: Final = f"default {PASSWORD}".encode()
HELLO: Final = {
    "http": b"GET /v1/keys/greeting HTTP/1.1\r\nHost: a\r\nAuthorization: Basic %b\r\n\r\n" % TOKEN,
    "resp": f'AUTH "{PASSWORD}"\r\nGET greeting\r\n'.encode(),
    "memcached": b"set a 0 0 %d\r\n%b\r\nget greeting\r\n" % (len(_LOGIN), _LOGIN),
}
"""What a client of each protocol sends to log in and read the key ``greeting``."""
GREETING: Final = b"good morning"


class Node:
    """A node: where it listens, and what it has logged."""

    def __init__(self, cluster: Cluster, position: int) -> None:
        self.process = process = cluster.nodes[position]
        self.url = process.url
        given = (process.url, process.resp, process.memcached)
        self.ports = {x: int(at.rpartition(":")[2]) for x, at in zip(PROTOCOLS, given, strict=True)}
        """Those of its member's addresses."""
        self.plain: dict[str, int] = {}
        self.unix: dict[str, Path] = {}

    def logged(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.process.log.read_text().split("\n")[:-1]]

    def logs(self, words: str, since: int = 0) -> None:
        """Wait for a line with these words, among those from the number ``since`` on."""
        until(lambda: any(words in str(line) for line in self.logged()[since:]), words)


class Secured:
    """The running cluster. ``strict``: a node that needs certificates, and has plain ports and Unix
    sockets beside. ``mixed``: one whose ports serve clients with and without TLS. ``other``: one
    with TLS alone."""

    def __init__(self, cluster: Cluster, sockets: Path) -> None:
        assert cluster.certs is not None
        self.cluster, self.certs = cluster, cluster.certs
        self.password_file = cluster.directory / "passwords"
        plain = dict(zip(PROTOCOLS, free_ports(3), strict=True))
        unix = {each: sockets / each for each in PROTOCOLS}
        with socket.socket(socket.AF_UNIX) as left_behind:
            left_behind.bind(str(unix["resp"]))
        binds = {f"{x}_bind": f"plain://{HOST}:{plain[x]}, unix:{unix[x]}" for x in PROTOCOLS}
        cluster.add_node({**binds, "tls_auth_clients": "yes"})
        cluster.add_node({"tls_only": False, "tls_auth_clients": "no", "tls_handshake_timeout": 2})
        self.other, self.strict, self.mixed = (Node(cluster, at) for at in range(3))
        self.strict.plain, self.strict.unix = plain, unix
        self.foreign = Directory(cluster.directory / "foreign")
        self.foreign.init()

    def issue(
        self, name: str, *, hosts: Sequence[str] = (), age_days: int = 0
    ) -> tuple[Path, Path]:
        """A certificate that was made so long ago, for one day."""
        ca = certificates.KeyPair.from_pem(*(x.read_bytes() for x in self.certs.files("ca")))
        then = time.time() - age_days * certificates.DAY_S
        made = certificates.issue(ca, name, then, 1, hosts)
        cert, key = self.certs.files(name)
        cert.write_bytes(made.certificate_pem)
        key.write_bytes(made.key_pem)
        return cert, key

    def context(self, files: tuple[Path, Path] | None = None, *, shown: bool = True) -> Any:
        """A strict one, as Python has from 3.13 on; by default with a good certificate."""
        cert, key = (x.read_bytes() if shown else None for x in files or self.certs.files("client"))
        made = tls.context(server=False, cert=cert, key=key, ca=self.certs.ca.read_bytes())
        made.verify_flags |= ssl.VERIFY_X509_STRICT
        return made

    def connect(self, port: int, context: ssl.SSLContext | None = None) -> ssl.SSLSocket:
        return (context or self.context()).wrap_socket(plainly(port), server_hostname=HOST)

    @property
    def options(self) -> dict[str, Any]:
        """Those of redis-py."""
        cert, key = self.certs.files("client")
        files = {"ssl_ca_certs": self.certs.ca, "ssl_certfile": cert, "ssl_keyfile": key}
        return {"ssl": True, "password": PASSWORD, **{x: str(file) for x, file in files.items()}}

    def redis(self, node: Node) -> redis.Redis:
        return redis.Redis(HOST, node.ports["resp"], **self.options)

    @property
    def flags(self) -> list[str]:
        """Those of curl, redis-cli and raftcache."""
        cert, key = self.certs.files("client")
        return ["--cacert", str(self.certs.ca), "--cert", str(cert), "--key", str(key)]


def plainly(port: int, source: str = HOST) -> socket.socket:
    return socket.create_connection((HOST, port), LIMIT_S, (source, 0))


def read(connection: socket.socket, end: bytes = b"") -> bytes:
    """What comes until ``end`` has, or until the node closes."""
    found = b""
    while (not end or end not in found) and (more := connection.recv(1 << 20)):
        found += more
    return found


def greeted(connection: socket.socket, protocol: str) -> bool:
    """Whether a client can log in and read, in Python and then, with the next request, in C."""
    with connection:
        for request in (HELLO[protocol], HELLO[protocol].split(b"\r\n")[-2] + b"\r\n"):
            connection.sendall(HELLO["http"] if protocol == "http" else request)
            if GREETING not in read(connection, GREETING):
                return False
    return True


def run(*command: object, stdin: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a program, without the settings of whoever runs the tests."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCACHE_")}
    return subprocess.run(
        [*map(str, command)],
        input=stdin,
        env=own | environment,
        capture_output=True,
        text=True,
        timeout=3 * LIMIT_S,
        check=False,
    )


RAFTCACHE: Final = (sys.executable, "-m", "raftcache")


def is_fully_replicated(cluster: Cluster) -> bool:
    status = cluster.wait_until_ready()
    return not status["move"] and all(len(x["replicas"]) == 3 for x in status["placement"])


@contextlib.contextmanager
def changed(secured: Secured, changes: dict[Path, bytes]) -> Any:
    """Files have these contents for a while, and all nodes know."""
    nodes = secured.other, secured.strict, secured.mixed

    def write(contents: dict[Path, bytes]) -> None:
        since = [len(node.logged()) for node in nodes]
        for file, content in contents.items():
            file.write_bytes(content)
        for node, line in zip(nodes, since, strict=True):
            node.logs("file reloaded", line)

    before = {file: file.read_bytes() for file in changes}
    write(changes)
    try:
        yield
    finally:
        write(before)


def ask(connection: socket.socket, path: str, *fields: str) -> bytes:
    with connection:
        head = "".join(f"{field}\r\n" for field in (f"GET {path} HTTP/1.0", *fields))
        connection.sendall(b"%bAuthorization: Basic %b\r\n\r\n" % (head.encode(), TOKEN))
        return read(connection)
