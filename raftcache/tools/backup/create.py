"""Taking a backup: the cluster freezes its groups (``cluster.backup.coordinator``), and their pages
go into the file one after the other."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final
from urllib.parse import urlencode

import msgspec

from raftcache.tools import http_client
from raftcache.tools.backup import storage
from raftcache.tools.backup.errors import BackupError
from raftcache.tools.backup.file import Head, Writer
from raftcache.tools.backup.nodes import Nodes, succeeded
from raftcache.tools.backup.progress import Progress, megabytes
from raftcache.tools.formatting import counted

ATTEMPTS: Final = 3
"""So often a backup begins, if nodes fail that have its groups."""
HOLDER_AWAY_S: Final = 3.0
"""Time for which such a node may be silent."""
RENEWALS: Final = 5
"""A backup is renewed so often in the time after which nodes would drop it."""


class LostError(BackupError):
    """A frozen group cannot be read any more."""


def is_standard_output(target: str) -> bool:
    """Whether nothing else may be printed there."""
    return target in (storage.STANDARD, "/dev/stdout")


def take(nodes: Nodes, target: str, progress: Progress) -> str:
    """Write a backup to ``target``. Returns a sentence about it; raises ``BackupError``."""
    started, left = time.monotonic(), 1 if storage.is_stream(target) else ATTEMPTS
    while True:
        try:
            writer = _attempt(nodes, target, progress)
            break
        except LostError as error:
            left -= 1
            if not left:
                raise
            progress.say(f"{error}\nbeginning again")
        finally:
            progress.clear()
    place = "" if is_standard_output(target) else f" to {storage.shown(target)}"
    size, seconds = megabytes(writer.bytes), time.monotonic() - started
    return f"Backed up {counted(writer.keys, 'key')}{place}: {size} in {seconds:.1f} s."


def _attempt(nodes: Nodes, target: str, progress: Progress) -> Writer:
    with storage.writing(target) as write, frozen(nodes) as backup:
        writer = Writer(write, msgspec.convert(backup, Head))
        total = sum(group["keys"] for group in backup["groups"])
        for page in pages(nodes, backup):
            try:
                writer.add(page)
            except ValueError as error:
                raise BackupError(f"this release cannot read what the node says: {error}") from None
            progress.show("backing up", writer.keys, writer.bytes, total)
        writer.end()
    return writer


@contextlib.contextmanager
def frozen(nodes: Nodes) -> Iterator[Mapping[str, Any]]:
    """The answer to ``POST /v1/backups``. The groups stay frozen as long as this context lasts,
    however slowly they are read."""
    backup = nodes.done("POST", "/v1/backups").json
    path, ended = f"/v1/backups/{backup['id']}", threading.Event()

    def renew(others: Nodes) -> None:
        with others:
            while not ended.wait(backup["timeout_s"] / RENEWALS):
                with contextlib.suppress(BackupError):
                    others.ask("PUT", path)

    threading.Thread(target=renew, args=(nodes.another(0),), daemon=True).start()
    try:
        yield backup
    finally:
        ended.set()
        with contextlib.suppress(BackupError), nodes.another(0) as others:
            others.ask("DELETE", path)


def pages(nodes: Nodes, backup: Mapping[str, Any]) -> Iterator[bytes]:
    """All pages (``cache.engine.records``) of what is ``frozen``. Raises ``LostError``."""
    with nodes.another(min(HOLDER_AWAY_S, nodes.patience_s)) as readers:
        for group, held in enumerate(backup["groups"]):
            for number in itertools.count():
                query = urlencode({"group": group, "node": held["node"], "page": number})
                try:
                    answer = readers.ask("GET", f"/v1/backups/{backup['id']}?{query}")
                    reason = answer.detail if answer.status == 410 else None
                except BackupError as error:
                    reason = str(error)
                if reason is not None:
                    lost = f"group {group} cannot be read from {held['node']} any more"
                    raise LostError(f"{lost}:\n{reason}", http_client.EXIT_UNAVAILABLE)
                if succeeded(answer).status == 204:
                    break
                yield answer.body
