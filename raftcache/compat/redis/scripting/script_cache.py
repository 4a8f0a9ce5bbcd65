"""Cluster-wide cache of the Lua scripts that Redis clients have loaded.

A client may load a script on one node (``SCRIPT LOAD``) and run it by hash on another
(``EVALSHA``). A node broadcasts new scripts and sends all its scripts to each peer that connects.
It also saves them in its data directory to survive a full cluster restart. As in Redis, this is
only a cache: if a script is missing, the client gets ``NOSCRIPT`` and sends it again.

A call reaches the leader of its keys without the source code. If the leader does not have the
source, it fetches it from the client's node, which retains it until the call has completed.
"""

import hashlib
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.hint_file import HintFile
from raftcache.cluster.messages import ScriptReply, ScriptRequest, ScriptUpdate, broadcast, payload
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Cancellable, Runtime

MAX_BYTES: Final = 768 * 1024
"""Maximum total size of the loaded scripts, which must fit in one message."""
MAX_SCRIPTS: Final = 2048
"""Bounds the overhead of tiny scripts, in memory and in the time to save the cache."""
MAX_FETCHED_BYTES: Final = 2 * 1024 * 1024
"""Maximum total size of the cached script sources that were fetched from other nodes."""
FETCH_TIMEOUT_S: Final = 1.0
"""Maximum time that a leader waits for the source of a script. The group's writes wait as well."""

FetchCallback = Callable[["Source | None"], None]


def sha_of(source: bytes) -> bytes:
    return hashlib.sha1(source).hexdigest().encode()


class Source:
    """The source code of a script.

    Other nodes can fetch it for as long as this object is referenced.
    """

    __slots__ = ("__weakref__", "code", "crossing", "declares_keys", "parsed", "sha")

    def __init__(self, sha: bytes, code: bytes) -> None:
        self.sha = sha
        self.code = code
        self.parsed: Any = None
        """The ``Script``, or None before its first run on this node."""
        self.declares_keys: bool | None = None
        """Whether the script provably uses only declared keys, or None before the analysis."""
        self.crossing = False
        """The value of ``Eval.crosses_groups`` for the next call."""


class _SourceCache:
    """An LRU cache of script sources by SHA-1 digest, limited to ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self.sources: dict[bytes, Source] = {}
        self.bytes = 0

    def find(self, sha: bytes) -> Source | None:
        source = self.sources.pop(sha, None)
        if source is not None:
            self.sources[sha] = source
        return source

    def add(self, source: Source) -> bool:
        """Store ``source``, and return whether it is new."""
        if source.sha in self.sources:
            return False
        self.sources[source.sha] = source
        self.bytes += len(source.code)
        while len(self.sources) > (1 if self.bytes > self._max_bytes else MAX_SCRIPTS):
            self.bytes -= len(self.sources.pop(next(iter(self.sources))).code)
        return True

    def clear(self) -> None:
        self.sources = {}
        self.bytes = 0


class ScriptStore:
    """The script cache of a node. It is persisted only if ``file`` is given."""

    def __init__(self, runtime: Runtime, peers: Peers, file: HintFile | None) -> None:
        self._runtime = runtime
        self._peers = peers
        self._file = file
        self._loaded = _SourceCache(MAX_BYTES)
        self._fetched = _SourceCache(MAX_FETCHED_BYTES)
        self._referenced: WeakValueDictionary[bytes, Source] = WeakValueDictionary()
        self._fetches: dict[tuple[str, bytes], tuple[Cancellable, list[FetchCallback]]] = {}
        """The timer and the callbacks of each fetch in progress, by node and digest."""
        self.find: Callable[[bytes], Source | None] = self._loaded.find
        """Returns the loaded script with a digest, and marks it as most recently used."""
        if file is not None:
            self._merge(file.read())

    def source_of(self, code: bytes) -> Source:
        """Return the shared ``Source`` object for ``code``, without caching the script."""
        sha = sha_of(code)
        return self._referenced.setdefault(sha, Source(sha, code))

    def add(self, source: Source) -> None:
        """Load a script into the caches of all nodes."""
        if self._loaded.add(source):
            self._save()
            broadcast(self._peers, ScriptUpdate([source.code]))

    def __len__(self) -> int:
        return len(self._loaded.sources)

    def __contains__(self, sha: bytes) -> bool:
        return sha in self._loaded.sources

    def flush(self) -> None:
        """Remove all scripts on all nodes."""
        broadcast(self._peers, ScriptUpdate([], flush=True))
        self._loaded.clear()
        self._save()

    def full_update(self) -> ScriptUpdate:
        """Return a message with all scripts, for a newly connected peer."""
        return ScriptUpdate([each.code for each in self._loaded.sources.values()])

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        self._peers.send(node, payload(self.full_update()))

    @handles(ScriptUpdate)
    def on_update(self, node: str, message: ScriptUpdate) -> None:
        """Apply a peer's script update or flush."""
        if message.flush:
            self._loaded.clear()
        if self._merge(message.sources) or message.flush:
            self._save()

    def _merge(self, sources: list[bytes]) -> bool:
        """Store ``sources`` and return whether any of them was new."""
        return sum(self._loaded.add(self.source_of(code)) for code in sources) > 0

    def _save(self) -> None:
        if self._file is not None:
            self._file.write(self.full_update().sources)

    # -- sources for calls in progress

    def available(self, sha: bytes) -> Source | None:
        """Return the script with the digest ``sha`` if this node has it, even if it is not loaded.

        That includes scripts that were flushed during a call.
        """
        return self._loaded.find(sha) or self._fetched.find(sha) or self._referenced.get(sha)

    def fetch(self, node: str, sha: bytes, finish: FetchCallback) -> None:
        """Pass a script from ``node`` to ``finish``, or None if it does not arrive in time."""
        mark("script source requested from a peer")
        if not self._peers.connected(node):
            finish(None)
            return
        if (node, sha) not in self._fetches:
            timeout_s = FETCH_TIMEOUT_S + self._peers.slack_s
            timer = self._runtime.call_later(timeout_s, self.on_reply, node, ScriptReply(sha, None))
            self._fetches[node, sha] = timer, []
            self._peers.send(node, payload(ScriptRequest(sha)))
        self._fetches[node, sha][1].append(finish)

    @handles(ScriptRequest)
    def on_request(self, node: str, request: ScriptRequest) -> None:
        source = self.available(request.sha)
        reply = ScriptReply(request.sha, None if source is None else source.code)
        self._peers.send(node, payload(reply))

    @handles(ScriptReply)
    def on_reply(self, node: str, reply: ScriptReply) -> None:
        """Pass a fetched script source to the callers of ``fetch`` that are waiting for it."""
        source = None if reply.source is None else self.source_of(reply.source)
        if source is not None:
            self._fetched.add(source)
        if (fetch := self._fetches.pop((node, reply.sha), None)) is not None:
            fetch[0].cancel()
            for finish in fetch[1]:
                self._runtime.call_soon(finish, source)
