"""``ScriptStore``: the Lua scripts that Redis clients have loaded. A client may load a script at
one node (``SCRIPT LOAD``) and run it by its hash at another (``EVALSHA``).

A node sends new scripts to all others, and all its scripts to a node that connects. It also keeps
them in its data directory, for a restart of the whole cluster. As in Redis, this is only a cache:
when a script is missing, ``NOSCRIPT`` tells the client to send it again.
"""

from __future__ import annotations

import hashlib
from typing import Final

from raftcache.cluster.hint_file import SideFile
from raftcache.cluster.messages import Scripts, tell_all
from raftcache.raft.transport.peers import Peers

MAX_BYTES: Final = 768 * 1024
"""Most bytes of scripts: one message has them all. Beyond that the least recently used are
dropped."""


class ScriptStore:
    """The scripts that one node knows. Without a ``file``, they are only in memory."""

    def __init__(self, peers: Peers, file: SideFile | None) -> None:
        self._peers = peers
        self._file = file
        self._sources: dict[bytes, bytes] = {}
        self._bytes = 0
        if file is not None:
            self._learn(file.read())

    def add(self, sha: bytes, source: bytes) -> None:
        """Store a script under ``sha``, its SHA-1 in hexadecimal, as the most recently used one."""
        if self.find(sha) is None:
            self._keep(sha, source)
            self._save()
            tell_all(self._peers, Scripts([source]))

    def _keep(self, sha: bytes, source: bytes) -> None:
        self._sources[sha] = source
        self._bytes += len(source)
        while self._bytes > MAX_BYTES and len(self._sources) > 1:
            self._bytes -= len(self._sources.pop(next(iter(self._sources))))

    def find(self, sha: bytes) -> bytes | None:
        """The source of a script, which becomes the most recently used one. ``None``: not known."""
        source = self._sources.pop(sha, None)
        if source is not None:
            self._sources[sha] = source
        return source

    def __len__(self) -> int:
        return len(self._sources)

    def __contains__(self, sha: bytes) -> bool:
        return sha in self._sources

    def forget(self) -> None:
        """Drop all scripts, on all nodes."""
        tell_all(self._peers, Scripts([], forget=True))
        self._sources, self._bytes = {}, 0
        self._save()

    def everything(self) -> Scripts:
        """All sources, for a node that has just connected."""
        return Scripts(list(self._sources.values()))

    def hear(self, message: Scripts) -> None:
        """Another node sent scripts, or dropped all of them."""
        if message.forget:
            self._sources, self._bytes = {}, 0
        if self._learn(message.sources) or message.forget:
            self._save()

    def _learn(self, sources: list[bytes]) -> bool:
        """Store these scripts. Returns whether one of them is new."""
        new = False
        for source in sources:
            sha = hashlib.sha1(source).hexdigest().encode()
            if sha not in self._sources:
                self._keep(sha, source)
                new = True
        return new

    def _save(self) -> None:
        if self._file is not None:
            self._file.write(list(self._sources.values()))
