"""Running clusters change the secrets and certificates of their nodes, as in docs/operations.md."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import aiohttp
import pytest

from raftcache.config import load
from raftcache.raft.transport.credentials import NodeCredentials
from raftcache.raft.transport.peers import PING_INTERVAL_S
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.file_watcher import UnusableFileError
from raftcache.testing.local_cluster import Cluster, Plan, Process, cluster_status, is_ready
from raftcache.tools.ca import Directory
from tests.support.cli.runner import raftcache
from tests.support.processes.cluster import Writer, missing
from tests.support.waiting import until

OLD, NEW = b"the old secret of the nodes\n", b"the new secret of the nodes\n"
PEER_FILES = ("peer_cert_file", "peer_key_file", "peer_ca_file", "peer_crl_file")


def authority(path: Path) -> Directory:
    made = Directory(path)
    made.init()
    return made


def certified(ca: Directory, node: str, *trusted: Directory) -> dict[str, bytes]:
    """The contents of a node's ``PEER_FILES``."""
    own = [path.read_bytes() for path in ca.issue(node, node=True)]
    cas = b"".join(each.ca.read_bytes() for each in trusted or [ca])
    lists = b"".join(each.crl.read_bytes() for each in trusted or [ca])
    return dict(zip(PEER_FILES, (*own, cas, lists), strict=True))


class Nodes(Cluster):
    """Three nodes, each with its own ``files``: their contents, by setting."""

    def __init__(self, directory: Path, files: Mapping[str, Mapping[str, bytes]]) -> None:
        settings = {"secret": None, "reload_interval": "50ms"}
        super().__init__(Plan(nodes=3, groups=2, port=0, directory=directory, settings=settings))
        self.files = {node: dict(own) for node, own in files.items()}
        self.written: dict[str, str] = {}

    def _start_node(
        self, name: str, addresses: Sequence[str], own: Mapping[str, object], **variables: str
    ) -> Process:
        return super()._start_node(name, addresses, {**own, **self._write(name)}, **variables)

    def _write(self, node: str) -> dict[str, str]:
        """Replace all files of a node at once, by a link, as Kubernetes does."""
        made = self.directory / f"{node}-files-{len([*self.directory.iterdir()])}"
        made.mkdir()
        for setting, content in self.files[node].items():
            (made / setting).write_bytes(content)
        (self.directory / "link").symlink_to(made)
        link = (self.directory / "link").replace(self.directory / f"{node}-files")
        return {setting: str(link / setting) for setting in self.files[node]}

    def count(self, words: str) -> list[int]:
        """How often each node has logged ``words``."""
        return [node.log.read_text().count(words) for node in self.nodes]

    def change(self, files: Mapping[str, Mapping[str, bytes]]) -> None:
        """Give nodes other contents of their files, and wait until they have taken them."""
        before = sum(self.count("file reloaded"))
        for node, own in files.items():
            self.files[node] |= own
            self._write(node)
        until(lambda: sum(self.count("file reloaded")) == before + len(files), "they are reloaded")

    def restart_with(self, position: int, files: Mapping[str, bytes]) -> None:
        """Restart a node with other settings."""
        node = self.nodes[position]
        node.process.terminate()
        assert node.process.wait(60) == 0
        self.files[node.id] = dict(files)
        paths = [f'{setting} = "{path}"' for setting, path in self._write(node.id).items()]
        others = [line for line in node.config.read_text().splitlines() if "_file =" not in line]
        node.config.write_text("\n".join(paths + others))
        self.restart(position)
        until(lambda: is_ready(node.url) and not self.reasons(position), f"{node.id} is back")

    def reasons(self, position: int) -> dict[str, str]:
        """Why a node does not reach others."""
        status: Any = cluster_status(self.urls[position])
        return {x["id"]: x["reason"] for x in status["members"] if not x["connected"]}

    @contextlib.asynccontextmanager
    async def writing(self, http: aiohttp.ClientSession, *positions: int) -> AsyncIterator[None]:
        """Clients write at these nodes meanwhile, and get no error."""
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
async def test_secret_and_ca_change_under_load_and_a_revoked_node_is_named(
    tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    """n1 and n2 know each other by certificates, and n3 by the secret."""
    old, new = authority(tmp_path / "old"), authority(tmp_path / "new")

    def files(secrets: bytes, ca: Directory, *trusted: Directory) -> dict[str, dict[str, bytes]]:
        own = {"n1": certified(ca, "n1", *trusted), "n2": certified(ca, "n2", *trusted), "n3": {}}
        return {node: {"secret_file": secrets, **each} for node, each in own.items()}

    with Nodes(tmp_path / "nodes", files(OLD, old)) as nodes:
        nodes.wait_until_ready()
        until(lambda: not (nodes.reasons(0) or nodes.reasons(1)), "all are connected")
        disconnected = nodes.count("peer disconnected")
        async with nodes.writing(http, 0, 1, 2):
            steps = files(OLD + NEW, old, old, new), files(NEW + OLD, new, old, new)
            for step in (*steps, files(NEW, new)):
                await asyncio.to_thread(nodes.change, step)
            await asyncio.sleep(2 * PING_INTERVAL_S)  # nothing shows that sessions are renewed
        assert nodes.count("peer disconnected") == disconnected
        assert missing(nodes.urls[2], nodes.written) == []

        with urlopen(f"{nodes.urls[0]}/metrics", timeout=20) as metrics:  # noqa: ASYNC210
            assert b'expiry_timestamp_seconds{file="peer_cert_file"}' in metrics.read()

        new.revoke("n2")
        nodes.change({"n1": {"peer_crl_file": new.crl.read_bytes()}})
        revoked = "its certificate was revoked"
        until(lambda: nodes.reasons(0) == {"n2": revoked}, "n2 is refused")
        assert nodes.count(revoked)[0]
        assert f"n2: {revoked}".encode() in raftcache("status", "--url", nodes.urls[0]).stdout
        assert not any(nodes.count("secret of the nodes") + nodes.count("PRIVATE KEY"))


@pytest.mark.nightly
async def test_a_cluster_goes_from_a_secret_to_certificates_without_a_failed_request(
    tmp_path: Path, http: aiohttp.ClientSession
) -> None:
    ca, names = authority(tmp_path / "ca"), ("n1", "n2", "n3")
    with Nodes(tmp_path / "nodes", {node: {"secret_file": OLD} for node in names}) as nodes:
        nodes.wait_until_ready()
        for secret in ({"secret_file": OLD}, {}):
            for position, node in enumerate(names):
                async with nodes.writing(http, *{0, 1, 2} - {position}):
                    files = certified(ca, node) | secret
                    await asyncio.to_thread(nodes.restart_with, position, files)
        assert missing(nodes.urls[0], nodes.written) == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("setting", "content", "words"),
    [
        ("secret_file", b"\n", "the file is empty"),
        ("secret_file", OLD + b"short\n", "each secret should have at least 16 characters"),
        ("peer_cert_file", b"", "peer_cert_file is empty"),
        ("peer_crl_file", b"", "peer_crl_file is empty"),
        ("peer_ca_file", b"text", "the CA's file has no certificate"),
        ("peer_key_file", b"text", "the key's file has no whole private key"),
    ],
)
async def test_a_node_does_not_start_with_a_file_that_it_cannot_use(
    setting: str, content: bytes, words: str, tmp_path: Path
) -> None:
    """Least of all as one without credentials, which would let everybody in."""
    files = certified(authority(tmp_path / "ca"), "n1") | {setting: content}
    for name, each in files.items():
        (tmp_path / name).write_bytes(each)
    given = {"node": "n1", "members": "n1=10.0.0.1:1/127.0.0.1:2", "memory": True}
    settings = load(given | {name: str(tmp_path / name) for name in files})
    with pytest.raises(UnusableFileError, match=words):
        NodeCredentials(AsyncioRuntime(), settings, print)


@pytest.mark.integration
@pytest.mark.parametrize("setting", ["password_file", "users_file"])
async def test_a_single_node_with_logins_and_no_secret_has_one_that_nobody_knows(
    setting: str, tmp_path: Path
) -> None:
    """Else whoever reaches its peer port could join, and get all keys."""
    (tmp_path / setting).write_text("user admin on >sesame ~* +@all\n")
    given = {"node": "n1", "members": "n1=127.0.0.1:1/127.0.0.1:2", "memory": True}
    settings = load(given | {setting: str(tmp_path / setting)})
    assert NodeCredentials(AsyncioRuntime(), settings, print).tls.credentials.secrets
