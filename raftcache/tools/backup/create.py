"""Backup creation: writes the pages of each group's snapshot (``cluster.backup.coordinator``)."""

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final
from urllib.parse import urlencode

import msgspec

from raftcache.common.units import format_bytes
from raftcache.tools.backup import storage
from raftcache.tools.backup.file import BackupHeader, BackupWriter
from raftcache.tools.backup.nodes import FailoverClient, check_response
from raftcache.tools.backup.progress import BackupProgress
from raftcache.tools.errors import EXIT_UNAVAILABLE, BackupError
from raftcache.tools.formatting import pluralize

MAX_ATTEMPTS: Final = 3
"""The backup restarts if a node that holds one of its snapshots fails."""
HOLDER_TIMEOUT_S: Final = 3.0
"""Time for which the node that holds a snapshot may be unreachable before the attempt fails."""
RENEWALS_PER_TIMEOUT: Final = 5
"""Keepalive requests per ``backup_timeout``, after which the cluster discards the snapshots."""


class GroupLostError(BackupError):
    """A group's snapshot can no longer be read, so the backup must restart."""


def create_backup(nodes: FailoverClient, target: str, progress: BackupProgress) -> str:
    """Write a backup of the cluster to ``target`` and return a one-line summary.

    Raises:
        BackupError: The cluster is unavailable, or ``target`` cannot be written.
    """
    started = time.monotonic()
    attempts_left = 1 if storage.is_stream(target) else MAX_ATTEMPTS
    while True:
        try:
            writer = _write_backup(nodes, target, progress)
            break
        except GroupLostError as error:
            attempts_left -= 1
            if not attempts_left:
                raise
            progress.log(f"{error}\nrestarting the backup")
        finally:
            progress.clear()
    destination = (
        "" if storage.is_standard_output(target) else f" to {storage.display_name(target)}"
    )
    size = format_bytes(writer.bytes)
    seconds = time.monotonic() - started
    return f"Backed up {pluralize(writer.keys, 'key')}{destination}: {size} in {seconds:.1f} s."


def _write_backup(nodes: FailoverClient, target: str, progress: BackupProgress) -> BackupWriter:
    with storage.open_for_writing(target) as file, freeze_groups(nodes) as backup:
        file.expect(backup.get("used_bytes", 0))  # release 0.1 does not send it
        writer = BackupWriter(file, msgspec.convert(backup, BackupHeader))
        total = sum(group["keys"] for group in backup["groups"])
        for page in read_pages(nodes, backup):
            try:
                writer.add(page)
            except ValueError as error:
                raise BackupError(
                    f"the node sent backup data that this release cannot decode: {error}"
                ) from None
            progress.show("backing up", writer.keys, writer.bytes, total)
        writer.end()
    return writer


@contextlib.contextmanager
def freeze_groups(nodes: FailoverClient) -> Iterator[Mapping[str, Any]]:
    """Snapshot every group, and yield the response to ``POST /v1/backups``.

    A thread keeps the snapshots from timing out until the context exits.
    """
    backup = nodes.request_ok("POST", "/v1/backups").json
    path = f"/v1/backups/{backup['id']}"
    finished = threading.Event()

    def renew(client: FailoverClient) -> None:
        with client:
            while not finished.wait(backup["timeout_s"] / RENEWALS_PER_TIMEOUT):
                with contextlib.suppress(BackupError):
                    client.request("PUT", path)

    try:
        threading.Thread(target=renew, args=(nodes.clone(0),), daemon=True).start()
        yield backup
    finally:
        finished.set()
        with contextlib.suppress(BackupError), nodes.clone(0) as client:
            client.request("DELETE", path)


def read_pages(nodes: FailoverClient, backup: Mapping[str, Any]) -> Iterator[bytes]:
    """Yield the pages of the snapshots from ``freeze_groups``, or raise ``GroupLostError``."""
    with nodes.clone(min(HOLDER_TIMEOUT_S, nodes.retry_timeout_s)) as client:
        for group, holder in enumerate(backup["groups"]):
            for number in itertools.count():
                query = urlencode({"group": group, "node": holder["node"], "page": number})
                try:
                    response = client.request("GET", f"/v1/backups/{backup['id']}?{query}")
                    reason = response.detail if response.status == 410 else None
                except BackupError as error:
                    reason = str(error)
                if reason is not None:
                    message = (
                        f"the snapshot of group {group} can no longer be read from {holder['node']}"
                    )
                    raise GroupLostError(f"{message}:\n{reason}", EXIT_UNAVAILABLE)
                if check_response(response).status == 204:
                    break
                yield response.body
