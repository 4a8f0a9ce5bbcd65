"""Rotation of peer secrets and certificates in a running cluster, as documented in
docs/operate/tls.md.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftcache.config import load
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.raft.transport.peers import PING_INTERVAL_S
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import UnusableFileError
from raftcache.testing.local_cluster import (
    ClusterSpec,
    LocalCluster,
    NodeProcess,
    cluster_status,
    is_ready,
)
from raftcache.tools.ca import CaDirectory
from tests.support.cli.runner import raftcache
from tests.support.processes.cluster import Writer, missing
from tests.support.waiting import wait_until

OLD = b"the old secret of the nodes\n"
NEW = b"the new secret of the nodes\n"
PEER_FILES = ("peer_cert_file", "peer_key_file", "peer_ca_file", "peer_crl_file")


def create_ca(path: Path) -> CaDirectory:
    ca = CaDirectory(path)
    ca.init()
    return ca


def peer_files(ca: CaDirectory, node: str, *trusted: CaDirectory) -> dict[str, bytes]:
    """Issue a certificate for ``node`` and return the contents of its ``PEER_FILES``."""
    key_pair = [path.read_bytes() for path in ca.issue(node, node=True)]
    cas = b"".join(each.ca.read_bytes() for each in trusted or [ca])
    crls = b"".join(each.crl.read_bytes() for each in trusted or [ca])
    return dict(zip(PEER_FILES, (*key_pair, cas, crls), strict=True))


def status_prints(url: str, text: str) -> bool:
    return text.encode() in raftcache("status", "--url", url).stdout


class Nodes(LocalCluster):
    """A three-node cluster in which each node has its own credential ``files``, as contents by
    setting.
    """

    def __init__(self, directory: Path, files: Mapping[str, Mapping[str, bytes]]) -> None:
        settings = {"secret": None, "reload_interval": "50ms"}
        super().__init__(
            ClusterSpec(nodes=3, groups=2, port=0, directory=directory, settings=settings)
        )
        self.files = {node: dict(contents) for node, contents in files.items()}
        self.written: dict[str, str] = {}

    def _start_node(
        self, name: str, addresses: Sequence[str], overrides: Mapping[str, object], **variables: str
    ) -> NodeProcess:
        return super()._start_node(name, addresses, {**overrides, **self._write(name)}, **variables)

    def _write(self, node: str) -> dict[str, str]:
        """Replace all files of a node atomically by swapping a symlink, as Kubernetes does."""
        target = self.directory / f"{node}-files-{len([*self.directory.iterdir()])}"
        target.mkdir()
        for setting, content in self.files[node].items():
            (target / setting).write_bytes(content)
        (self.directory / "link").symlink_to(target)
        link = (self.directory / "link").replace(self.directory / f"{node}-files")
        return {setting: str(link / setting) for setting in self.files[node]}

    def count(self, text: str) -> list[int]:
        """Return how many times each node has logged ``text``."""
        return [node.log.read_text().count(text) for node in self.nodes]

    def change(self, files: Mapping[str, Mapping[str, bytes]]) -> None:
        """Update the nodes' files and wait until they have been reloaded."""
        before = sum(self.count("file reloaded"))
        for node, contents in files.items():
            self.files[node] |= contents
            self._write(node)
        wait_until(
            lambda: sum(self.count("file reloaded")) == before + len(files),
            "the files are reloaded",
        )

    def restart_with(self, position: int, files: Mapping[str, bytes]) -> None:
        """Restart a node with a different set of credential files."""
        node = self.nodes[position]
        node.process.terminate()
        assert node.process.wait(60) == 0
        self.files[node.id] = dict(files)
        paths = [f'{setting} = "{path}"' for setting, path in self._write(node.id).items()]
        others = [line for line in node.config.read_text().splitlines() if "_file =" not in line]
        node.config.write_text("\n".join(paths + others))
        self.restart(position)
        wait_until(
            lambda: is_ready(node.url) and not self.reasons(position), f"{node.id} has rejoined"
        )

    def reasons(self, position: int) -> dict[str, str]:
        """Return, for each peer that a node cannot reach, the reason."""
        status: Any = cluster_status(self.urls[position])
        return {x["id"]: x["reason"] for x in status["members"] if not x["connected"]}

    @contextlib.asynccontextmanager
    async def writing(self, http: aiohttp.ClientSession, *positions: int) -> AsyncIterator[None]:
        """Write through the given nodes for the duration of the block, and assert that no write
        fails.
        """
        writers = [Writer(http, [self.urls[x]], f"{len(self.written)}-{x}") for x in positions]
        tasks = [asyncio.create_task(writer.run()) for writer in writers]
        try:
            yield
        finally:
            for writer in writers:
                writer.stopped = True
            await asyncio.gather(*tasks)
        for writer in writers:
            assert writer.errors == [] and writer.acknowledged
            self.written |= writer.acknowledged


@pytest.mark.integration
async def test_secret_and_ca_rotate_under_load_and_revocation_is_reported(
    tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    """n1 and n2 authenticate each other by certificate, and n3 by the secret."""
    old, new = create_ca(tmp_path / "old"), create_ca(tmp_path / "new")

    def files(
        secrets: bytes, ca: CaDirectory, *trusted: CaDirectory
    ) -> dict[str, dict[str, bytes]]:
        by_node = {
            "n1": peer_files(ca, "n1", *trusted),
            "n2": peer_files(ca, "n2", *trusted),
            "n3": {},
        }
        return {node: {"secret_file": secrets, **each} for node, each in by_node.items()}

    with Nodes(tmp_path / "nodes", files(OLD, old)) as nodes:
        nodes.wait_until_ready()
        wait_until(lambda: not (nodes.reasons(0) or nodes.reasons(1)), "all nodes are connected")
        disconnected = nodes.count("peer disconnected")
        async with nodes.writing(http, 0, 1, 2):
            steps = files(OLD + NEW, old, old, new), files(NEW + OLD, new, old, new)
            for step in (*steps, files(NEW, new)):
                await asyncio.to_thread(nodes.change, step)
            await asyncio.sleep(2 * PING_INTERVAL_S)  # session renewal is not observable
        assert nodes.count("peer disconnected") == disconnected
        assert missing(nodes.urls[2], nodes.written) == []

        new.revoke("n2")
        nodes.change({"n1": {"peer_crl_file": new.crl.read_bytes()}})
        revoked = "the peer's certificate was revoked"
        wait_until(lambda: nodes.reasons(0) == {"n2": revoked}, "n2 is rejected")
        assert nodes.count(revoked)[0]
        # n3 still accepts n2, so the lasting problem is a broken link.
        problem = (
            "broken-link: The link between n1 and n2 is broken."
            f" Resolve the connection error on n1: {revoked}"
        )
        for url in nodes.urls:
            wait_until(partial(status_prints, url, problem), "the cause is printed")
        assert not any(nodes.count("secret of the nodes") + nodes.count("PRIVATE KEY"))


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["ca", pytest.param("secret", marks=pytest.mark.nightly)])
def test_credentials_replaced_outright_exclude_only_nodes_without_them(
    tmp_path: Path, kind: str
) -> None:
    old, new = create_ca(tmp_path / "old"), create_ca(tmp_path / "new")

    def files(ca: CaDirectory, secret: bytes, *names: str) -> dict[str, dict[str, bytes]]:
        return {x: peer_files(ca, x) if kind == "ca" else {"secret_file": secret} for x in names}

    with Nodes(tmp_path / "nodes", files(old, OLD, "n1", "n2", "n3")) as nodes:
        nodes.wait_until_ready()
        wait_until(lambda: not (nodes.reasons(0) or nodes.reasons(1)), "all nodes are connected")
        nodes.change(files(new, NEW, "n1", "n2"))
        wait_until(lambda: [*nodes.reasons(0)] == ["n3"] and is_ready(nodes.urls[0]), "n3 is out")
        nodes.change(files(new, NEW, "n3"))
        wait_until(lambda: not nodes.reasons(2), "n3 has returned")


@pytest.mark.nightly
async def test_migration_from_secret_to_certificates_fails_no_request(
    tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    ca = create_ca(tmp_path / "ca")
    names = ("n1", "n2", "n3")
    with Nodes(tmp_path / "nodes", {node: {"secret_file": OLD} for node in names}) as nodes:
        nodes.wait_until_ready()
        for secret in ({"secret_file": OLD}, {}):
            for position, node in enumerate(names):
                async with nodes.writing(http, *{0, 1, 2} - {position}):
                    files = peer_files(ca, node) | secret
                    await asyncio.to_thread(nodes.restart_with, position, files)
        assert missing(nodes.urls[0], nodes.written) == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("setting", "content", "text"),
    [
        ("secret_file", b"\n", "the file is empty"),
        ("secret_file", OLD + b"short\n", "each secret must have at least 16 characters"),
        ("peer_cert_file", b"", "peer_cert_file is empty"),
        ("peer_crl_file", b"", "peer_crl_file is empty"),
        ("peer_ca_file", b"text", "the CA file contains no PEM certificate"),
        ("peer_key_file", b"text", "the key file contains no complete PEM private key"),
    ],
)
async def test_unusable_credential_file_prevents_startup(
    setting: str, content: bytes, text: str, tmp_path: Path
) -> None:
    """Starting without credentials instead would admit any peer."""
    files = peer_files(create_ca(tmp_path / "ca"), "n1") | {setting: content}
    for name, each in files.items():
        (tmp_path / name).write_bytes(each)
    values = {"node": "n1", "members": "n1=10.0.0.1:1/127.0.0.1:2", "memory": True}
    settings = load(values | {name: str(tmp_path / name) for name in files})
    with pytest.raises(UnusableFileError, match=text):
        NodeCredentials(AsyncioRuntime(), settings, print)


@pytest.mark.integration
@pytest.mark.parametrize("setting", ["password_file", "users_file"])
async def test_single_node_with_auth_gets_random_secret(setting: str, tmp_path: Path) -> None:
    """Otherwise anyone who can reach the peer port could join and read all keys."""
    (tmp_path / setting).write_text("user admin on >sesame ~* +@all\n")
    values = {"node": "n1", "members": "n1=127.0.0.1:1/127.0.0.1:2", "memory": True}
    settings = load(values | {setting: str(tmp_path / setting)})
    assert NodeCredentials(AsyncioRuntime(), settings, print).tls.credentials.secrets
