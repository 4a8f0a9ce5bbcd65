"""Runs the documented nginx and HAProxy configurations, with a password and TLS."""

import base64
import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote, urlsplit
from urllib.request import urlopen

import pytest
import redis
from cachetools import LRUCache

from raftcache import Client
from raftcache.config.limits import Limits
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.testing.ports import HOST, free_ports
from tests.support.docs.pages import PAGES, blocks
from tests.support.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PASSWORD = "sesame"
LOGIN = {"Authorization": "Basic " + base64.b64encode(f"default:{PASSWORD}".encode()).decode()}
NGINX_MAIN = """
daemon off; master_process off; pid pid; events {}
http {
    access_log off; gzip on; gzip_types *;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include proxy.conf;
}
"""


class Proxy:
    """A proxy with the only documented configuration for the program ``name``."""

    def __init__(self, name: str, cluster: LocalCluster, directory: Path) -> None:
        assert cluster.certs is not None
        (block,) = (block for page in PAGES for block in blocks(page, name))
        self.name = name
        self.text = block.text
        self.directory = directory
        (self.port,) = free_ports(1)
        self.tls = ssl.create_default_context(cafile=cluster.certs.ca)
        files = (*cluster.certs.files("node"), cluster.certs.ca)
        for source, target in zip(files, ("proxy.crt", "proxy.crt.key", "ca.crt"), strict=True):
            shutil.copy(source, directory / target)

    @contextlib.contextmanager
    def running(self, upstreams: Sequence[str]) -> Iterator[None]:
        replacements = {
            "listen 443": f"listen {HOST}:{self.port}",
            "bind :443": f"bind {HOST}:{self.port}",
            "user haproxy": "",
            "cache.example.com": "localhost",
            "/etc/ssl/raftcache": str(self.directory),
            **{f"10.0.0.{i}:8001": address for i, address in enumerate(upstreams, 1)},
        }
        text = self.text
        for old, new in replacements.items():
            text = text.replace(old, new)
        (self.directory / "proxy.conf").write_text(text)
        (self.directory / "nginx.conf").write_text(NGINX_MAIN)
        options = "-p . -e stderr -c nginx.conf" if self.name == "nginx" else "-f proxy.conf"
        command = [program(self.name, self.name), *options.split()]

        def listens() -> bool:
            assert process.poll() is None, self.log()
            with socket.socket() as probe:
                return probe.connect_ex((HOST, self.port)) == 0

        with (
            (self.directory / "log").open("w") as log,
            subprocess.Popen(command, cwd=self.directory, stderr=log) as process,
        ):
            try:
                wait_until(listens, "the proxy to listen")
                yield
            finally:
                process.kill()

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def connect(self) -> contextlib.closing[http.client.HTTPSConnection]:
        return contextlib.closing(
            http.client.HTTPSConnection(HOST, self.port, context=self.tls, timeout=60)
        )

    def send(
        self, method: str, target: str, body: bytes | None = None, **headers: str
    ) -> http.client.HTTPResponse:
        fields = {name.replace("_", "-"): value for name, value in headers.items()}
        with self.connect() as connection:
            connection.request(method, target, body, LOGIN | fields)
            response = connection.getresponse()
            response.read()
            return response

    def client(self, **options: object) -> Client:
        url = f"https://{HOST}:{self.port}"
        return Client(url, password=PASSWORD, tls=self.tls, discover=False, timeout=60, **options)


@pytest.fixture(scope="module")
def secured() -> Iterator[LocalCluster]:
    settings = {"near_cache_prefixes": "flags:"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTCACHE_PASSWORD", PASSWORD)
        with LocalCluster(ClusterSpec(port=0, groups=1, tls=True, settings=settings)) as cluster:
            cluster.wait_until_ready()
            yield cluster


@pytest.fixture
def direct(secured: LocalCluster) -> Iterator[Client]:
    with Client(secured.urls, password=PASSWORD, tls=secured.context, timeout=60) as client:
        client.flush()
        yield client


@pytest.fixture(params=["nginx", "haproxy"])
def proxy(request: pytest.FixtureRequest, secured: LocalCluster, tmp_path: Path) -> Iterator[Proxy]:
    proxy = Proxy(request.param, secured, tmp_path)
    with proxy.running([urlsplit(url).netloc for url in secured.urls]):
        yield proxy


def test_proxy_preserves_keys(proxy: Proxy, direct: Client) -> None:
    keys = ["a/b", "a//b", "/../x", "a/./b/", "..", "http://a/?b=1#c", "a b%2F+;\\\n", "é"]
    with proxy.client() as client:
        for key in keys:
            client.set(key, key)
        assert [client.get(key) for key in keys] == [key.encode() for key in keys]
    assert proxy.send("PUT", "/v1/keys/raw//../b").status == 201
    assert {*direct.keys()} == {*keys, "raw//../b"}
    for key in ("a\0b", "../../../x"):
        status = proxy.send("PUT", f"/v1/keys/{quote(key, safe='')}", b"v").status
        assert (status, direct.get(key)) == ((400, None) if proxy.name == "nginx" else (201, b"v"))


def test_proxy_forwards_the_largest_requests_uncompressed(proxy: Proxy) -> None:
    limits = Limits()
    key = "%" * limits.max_key_bytes
    value = bytes(limits.max_value_bytes)
    with proxy.client() as client:
        client.set(key, value)
        assert client.get(key) == value
    response = proxy.send("GET", f"/v1/keys/{quote(key)}", Accept_Encoding="gzip")
    assert response.headers["ETag"].strip('"').isdecimal()
    batch = b"[]".ljust(limits.max_batch_bytes)
    target = "/v1/batch?timeout=60s"
    assert proxy.send("POST", target, batch, Content_Type="application/json").status == 200


def test_proxy_forwards_watches_and_blocking_reads(proxy: Proxy, direct: Client) -> None:
    with proxy.connect() as watch, proxy.connect() as read:
        read.request("GET", "/v1/keys/k?wait=10m", headers=LOGIN)
        watch.request("GET", "/v1/watch?key=k", headers=LOGIN)
        events = watch.getresponse()
        first = events.read1()
        assert b"event: resync" in first and first.count(b"event: progress") < 10
        direct.set("k", "v")
        assert b"event: change\n" in events
        assert read.getresponse().read() == b"v"


def test_proxy_ends_an_abandoned_pop(proxy: Proxy, secured: LocalCluster, direct: Client) -> None:
    def blocked() -> int:
        count = 0
        for address in secured.resp:
            url = f"rediss://:{PASSWORD}@{address}?ssl_ca_certs={proxy.directory}/ca.crt"
            with redis.Redis.from_url(url) as node:
                count += node.info("clients")["blocked_clients"]
        return count

    with proxy.connect() as connection:
        headers = LOGIN | {"Content-Type": "application/json"}
        connection.request("POST", "/v1/commands", json.dumps(["BLPOP", "jobs", 500]), headers)
        wait_until(blocked, "the pop to block")
    wait_until(lambda: not blocked(), "the pop to end")
    direct.command("RPUSH", "jobs", "a")
    assert direct.command("LLEN", "jobs") == 1


def test_proxy_supports_the_near_cache(proxy: Proxy, direct: Client) -> None:
    near = LRUCache[object, object](10)
    direct.set("flags:a", "old")
    with proxy.client(near=near) as client:
        wait_until(lambda: client.get("flags:a") and len(near), "a copy in the near cache")
        direct.set("flags:a", "new")
        assert client.get("flags:a") == b"new"


def test_proxy_preserves_access_checks(proxy: Proxy) -> None:
    for path in ("/docs", "/docs/swagger-ui-bundle.js", "/openapi.json", "/ui"):
        assert proxy.send("GET", path).status == 200
    assert proxy.send("GET", "/", Accept="text/html").headers["Location"] == "/ui"
    assert proxy.send("GET", "/readyz", Authorization="").status == 200
    for headers, status in (
        ({"Origin": f"https://{HOST}:{proxy.port}"}, 200),
        ({"Authorization": ""}, 401),
        ({"Origin": f"https://{HOST}"}, 403),
        ({"Sec_Fetch_Site": "cross-site"}, 403),
        ({"Host": "attacker.example"}, 403),
    ):
        assert proxy.send("POST", "/v1/keys/visits/incr", **headers).status == status, headers


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["crash", "hang"])
def test_client_behind_proxy_survives_a_node_failure(
    proxy: Proxy, secured: LocalCluster, direct: Client, fault: signal.Signals
) -> None:
    with proxy.client() as client:
        counts = [client.incr("n") for _ in range(3)]
        os.kill(secured.pids[0], fault)
        try:
            counts += [client.incr("n") for _ in range(6)]
            assert counts == [*range(1, 10)]
            if proxy.name == "haproxy":
                wait_until(lambda: "n1 is DOWN" in proxy.log(), "the health check to fail")
                assert client.incr("n") == 10
        finally:
            secured.nodes[0].process.send_signal(signal.SIGKILL)
            secured.nodes[0].process.wait(60)
            secured.restart(0)
            secured.wait_until_ready()


@pytest.mark.parametrize("proxy", ["haproxy"], indirect=True)
def test_haproxy_avoids_a_slow_node_until_it_recovers(proxy: Proxy, secured: LocalCluster) -> None:
    def serving() -> set[str]:
        nodes = set()
        with proxy.connect() as connection:
            for _ in range(6):
                connection.request("GET", "/v1/cluster", headers=LOGIN)
                members = json.load(connection.getresponse())["members"]
                nodes |= {x["id"] for x in members if x["self"]}
        return nodes

    def is_avoided_after_pause() -> bool:
        os.kill(secured.pids[2], signal.SIGSTOP)
        time.sleep(0.25)
        os.kill(secured.pids[2], signal.SIGCONT)
        time.sleep(0.6)
        return serving() == {"n1", "n2"}

    wait_until(lambda: len(serving()) == 3, "all nodes to serve")
    wait_until(is_avoided_after_pause, "the proxy to avoid n3")
    with urlopen(f"{secured.urls[2]}/readyz", context=secured.context, timeout=60) as response:
        assert response.status == 200
    wait_until(lambda: len(serving()) == 3, "n3 to serve again")


@pytest.mark.parametrize("reused", [False, True], ids=["new connection", "reused connection"])
@pytest.mark.parametrize("documented", [True, False], ids=["documented", "control"])
@pytest.mark.parametrize("name", ["nginx", "haproxy"])
def test_proxy_never_resends_a_request(
    secured: LocalCluster, tmp_path: Path, name: str, documented: bool, reused: bool
) -> None:
    arrivals: list[bool] = []

    class CrashingNode(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        has_responded = False

        def do_GET(self) -> None:
            self.has_responded = True
            self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")

        def do_PUT(self) -> None:
            arrivals.append(self.has_responded)
            self.close_connection = True

    proxy = Proxy(name, secured, tmp_path)
    if not documented:
        proxy.text = proxy.text.replace("proxy_next_upstream off;", "")
        proxy.text = proxy.text.replace("conn-failure", "all-retryable-errors")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "proxy.crt", tmp_path / "proxy.crt.key")
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(ThreadingHTTPServer((HOST, 0), CrashingNode))
        node.socket = tls.wrap_socket(node.socket, server_side=True)
        threading.Thread(target=node.serve_forever, args=(0.01,)).start()
        stack.callback(node.shutdown)
        stack.enter_context(proxy.running([f"{HOST}:{node.server_port}"] * 3))
        connection = stack.enter_context(proxy.connect())
        for _ in range(3 if reused else 0):
            connection.request("GET", "/v1/keys/k")
            connection.getresponse().read()
        connection.request("PUT", "/v1/keys/k")
        with contextlib.suppress(ConnectionError):
            assert connection.getresponse().status == 502
    assert arrivals[0] == reused
    assert (len(arrivals) == 1) == documented
