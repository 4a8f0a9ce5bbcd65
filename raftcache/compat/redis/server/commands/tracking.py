"""Client-side caching with ``CLIENT TRACKING``.

See https://redis.io/docs/latest/develop/reference/client-side-caching/.

Key changes are reported by ``compat.redis.pubsub.changefeed``, while reads may be served by any
replica. A change notification and the result of a read can therefore arrive in either order. Two
rules prevent a client from caching a stale value forever:

- A key is registered for tracking before its read is submitted.
- If a key changes during a read, the invalidation is sent after the reply.

A client may therefore receive an invalidation for a change that its read already reflects, which
costs one extra read.

While an invalidation is delayed, the client may still use a copy from an earlier read. If a command
blocks or takes longer than ``MAX_DEFERRAL_S``, the invalidation is therefore sent both before and
after the reply.

As in Redis, the invalidation for a client's own write directly follows the reply.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.ops import (
    Append,
    Atomic,
    Delete,
    Execute,
    Expire,
    Incr,
    Result,
    Set,
    SetMany,
    Status,
)
from raftcache.cluster.messages import Interest
from raftcache.cluster.prefixes import PrefixIndex
from raftcache.cluster.watch.history import Versions
from raftcache.compat.redis.commands import COMMANDS_BY_NAME
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.spec import MAX_ATOMIC_KEYS, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.pubsub import FEEDS_UNAVAILABLE, INVALIDATIONS
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    NULL,
    OK,
    QUEUED,
    RedisError,
    array,
    bulk,
    checked,
    integer,
    mapping,
    push_message,
)
from raftcache.compat.redis.server.session import Session
from raftcache.runtime.buggify import buggify

MAX_TRACKED_BYTES: Final = 32 * 1024 * 1024
"""Beyond this memory, or 25% of ``max_memory_clients``, the oldest keys are invalidated."""
MAX_INVALIDATED_BYTES: Final = 16 * 1024 * 1024
"""Size of the keys in a node's invalidations per tick. Further ones invalidate all keys."""
KEY_BYTES: Final = 350
READER_BYTES: Final = 50
"""Memory overheads per tracked key and per client that tracks it."""
PREFIX_BYTES: Final = 400
"""Memory overhead per tracked prefix, excluding its length."""
MAX_PREFIXES: Final = 256
"""Maximum number of prefixes per client."""
MAX_OWN_CHANGES: Final = 1024
MAX_OWN_VERSIONS: Final = 16
"""Limits on the keys, and on the versions per key, that are remembered for ``NOLOOP``.

Beyond them, a client receives invalidations for its own writes.
"""
MAX_DEFERRAL_S: Final = 0.25
_OPTIONS: Final = (b"BCAST", b"OPTIN", b"OPTOUT", b"NOLOOP")
_ALWAYS_WRITING: Final = (Set, Incr, Append, Expire)
"""Operation types whose result contains the key's new version if the operation succeeded."""
_MODE_SWITCH_ERROR: Final = (
    "ERR You can't switch {} before disabling tracking for this client, and then re-enabling it"
    " with a different mode."
)


class TrackingTable:
    """A node's table of tracked keys and prefixes. Implements ``changefeed.KeyListener``."""

    def __init__(self, backend: Backend) -> None:
        self._feeds = backend.redis.feeds
        self.trackers: dict[int, Tracker] = {}
        """The tracking clients, by client ID."""
        self.readers: OrderedDict[bytes, dict[int, None]] = OrderedDict()
        """IDs of the clients that have read each key since its last change.

        Some may have disconnected. As in Redis, all databases share one namespace.
        """
        self._bytes = 0
        self._limit = backend.limits.max_memory_clients // 4
        backend.service.client_memory.sources.append(lambda: self._bytes)
        self.prefixes: PrefixIndex[Tracker] = PrefixIndex()
        """The clients that track each prefix."""
        self._call_soon = backend.call_soon
        self._sent_bytes = 0

    def may_send(self, names: Sequence[bytes]) -> bool:
        """Count ``names`` toward ``MAX_INVALIDATED_BYTES``, and return whether they fit."""
        if not self._sent_bytes:
            self._call_soon(self._reset_sent_bytes)
        self._sent_bytes += sum(map(len, names))
        return self._sent_bytes <= MAX_INVALIDATED_BYTES

    def _reset_sent_bytes(self) -> None:
        self._sent_bytes = 0

    def add(self, tracker: Tracker) -> None:
        """Register a tracking client, or add the new prefixes of a registered one."""
        self.trackers[tracker.session.client_id] = tracker
        for prefix in tracker.prefixes:
            self.prefixes.add(prefix, tracker)
        self._feeds.key_listeners[self] = None

    def remove(self, tracker: Tracker) -> None:
        del self.trackers[tracker.session.client_id]
        for prefix in tracker.prefixes:
            self.prefixes.remove(prefix, tracker)
        if not self.trackers:
            del self._feeds.key_listeners[self]
            self.readers = OrderedDict()
            self._bytes = 0

    def track(self, name: bytes, client_id: int) -> None:
        """Register a client for an invalidation at the next change of the key ``name``."""
        if name not in self.readers:
            self.readers[name] = {}
            self._bytes += KEY_BYTES + len(name)
        if client_id not in self.readers[name]:
            self.readers[name][client_id] = None
            self._bytes += READER_BYTES
        while self._bytes > min(MAX_TRACKED_BYTES, self._limit):
            oldest = next(iter(self.readers))
            for tracker in self._take_readers(oldest):
                tracker.invalidate([oldest])

    def untrack(self, name: bytes, client_id: int) -> bool:
        """Stop tracking a key for a client, and return whether it was tracked."""
        readers = self.readers.get(name, {})
        if client_id not in readers:
            return False
        if len(readers) == 1:
            self._take_readers(name)
        else:
            del readers[client_id]
            self._bytes -= READER_BYTES
        return True

    def _take_readers(self, name: bytes) -> list[Tracker]:
        readers = self.readers.pop(name)
        self._bytes -= KEY_BYTES + len(name) + READER_BYTES * len(readers)
        return [self.trackers[client_id] for client_id in readers if client_id in self.trackers]

    def on_keys(self, versions: Versions) -> None:
        matched: dict[bytes, dict[bytes, bytes]] = {}
        for key in versions:
            name = name_of(key)
            for tracker in self._take_readers(name) if name in self.readers else ():
                hidden = not tracker.session.user.can_see(name, database_of(key))
                if hidden or (tracker.no_loop and tracker.is_own_write(name, versions[key])):
                    self.track(name, tracker.session.client_id)
                else:
                    tracker.invalidate([name])
            for prefix in self.prefixes.prefixes_of(name):
                matched.setdefault(prefix, {})[key] = name
        self._broadcast(matched, versions)

    def _broadcast(self, matched: dict[bytes, dict[bytes, bytes]], versions: Versions) -> None:
        """Invalidate the keys of each ``BCAST`` prefix, checking permissions once per user."""
        broadcast: dict[Tracker, list[bytes]] = {}
        for prefix, keys in matched.items():
            visible: dict[int, list[bytes]] = {}
            for tracker in self.prefixes[prefix]:
                user = tracker.session.user
                if id(user) not in visible:
                    visible[id(user)] = [x for x in keys if user.can_see(keys[x], database_of(x))]
                for key in visible[id(user)]:
                    if not (tracker.no_loop and tracker.is_own_write(keys[key], versions[key])):
                        broadcast.setdefault(tracker, []).append(keys[key])
        for tracker, names in broadcast.items():
            tracker.invalidate(names)

    def on_all_keys(self) -> None:
        self.readers = OrderedDict()
        self._bytes = 0
        for tracker in [*self.trackers.values()]:
            tracker.invalidate_all()


def _with_keys(
    command: CommandSpec, args: list[bytes], track: bool
) -> list[tuple[CommandSpec, Sequence[bytes], bool]]:
    """Return the command with its keys instead of its arguments, or nothing if they are invalid."""
    try:
        return [(command, command.keys(args), track)]
    except RedisError:
        return []


class Tracker:
    """The tracking state of one client."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._user = session.user
        self._tracking = session.backend.shared(TrackingTable)
        self.options: frozenset[bytes] = frozenset()
        self.no_loop = False
        self.prefixes: dict[bytes, None] = {}
        self.prefix_bytes = 0
        self.redirect: Session | None = None
        self.broken = False
        """Whether the ``REDIRECT`` target was found disconnected or with a different user."""
        self.caching = False
        """Whether ``CLIENT CACHING`` applies to the next command or transaction."""
        self._queued: list[tuple[CommandSpec, Sequence[bytes], bool]] = []
        """The commands of the open transaction, each with ``_tracks_reads`` when it was queued."""
        self._reading: dict[bytes, bool] = {}
        """Whether each key being read (or written, without ``NOLOOP``) has changed since."""
        self._untracked = False
        """Whether all keys must be invalidated after the replies, as after a flush."""
        self._writing: dict[bytes, None] = {}
        """The keys being written by the client's current commands."""
        self._overwritten: dict[int, list[bytes]] = {}
        """The written keys that the client may have cached, by position in the batch."""
        self._observed: list[tuple[bytes, int]] = []
        """Changes, as (key, version), that this ``NOLOOP`` client's pending write may have made."""
        self._own_versions: dict[bytes, list[int]] = {}
        """Versions that this ``NOLOOP`` client wrote and whose notifications are pending."""
        self._max_own_key_bytes = 0
        """Length of the longest key ever stored in ``_own_versions``."""
        self._deferred: dict[bytes | None, None] = {}
        """Keys whose invalidation is being delayed. None stands for all keys."""
        self._timer: asyncio.TimerHandle | None = None

    @property
    def memory_bytes(self) -> int:
        """The client's tracking memory, excluding what ``TrackingTable`` accounts for."""
        own_bytes = (KEY_BYTES + self._max_own_key_bytes) * len(self._own_versions)
        return self.prefix_bytes + own_bytes + KEY_BYTES * len(self._reading)

    def update_user(self) -> None:
        """Invalidate all keys if some may now be hidden, because their changes are not reported."""
        previous, self._user = self._user, self.session.user
        if not self._user.covers(previous):
            self.invalidate_all()

    def close(self) -> None:
        """Turn tracking off for this client."""
        self._take_deferred()
        self._tracking.remove(self)
        self.session.tracker = None

    # -- command hooks

    def before_command(
        self, command: CommandSpec | None, args: list[bytes], plan: Plan, position: int
    ) -> None:
        """Record a command's keys before it runs. ``position`` is its reply's batch index."""
        if command is None:
            self.caching = False
            return
        if plan == QUEUED:
            if not self.session.dirty:
                self._queued += _with_keys(command, args, self._tracks_reads)
            return
        if self.session.queue is not None or command.name == "client":
            return
        queued, self._queued = self._queued, []
        if not (isinstance(plan, bytes) and plan.startswith(b"-")):
            # ``CLIENT CACHING NO`` in a transaction has run by now, but earlier reads are cached.
            commands = queued if command.name == "exec" else _with_keys(command, args, False)
            for spec, names, track in commands:
                self._register_keys(spec, names, position, track or self._tracks_reads)
        if self._reading and buggify("all keys invalidated during a command"):
            self._tracking.on_all_keys()
        self.caching = False

    @property
    def _tracks_reads(self) -> bool:
        return b"BCAST" not in self.options and self.caching == (b"OPTIN" in self.options)

    def _register_keys(
        self, command: CommandSpec, names: Sequence[bytes], position: int, should_track: bool
    ) -> None:
        client_id = self.session.client_id
        flushes = command.name in ("flushall", "flushdb")
        if flushes or len(self._reading) + len(self._writing) + len(names) > MAX_ATOMIC_KEYS:
            self._untracked = True
        elif command.reads or command.group == "scripting":
            for name in names:
                self._reading.setdefault(name, False)
                # The next deletion may be another client's.
                if 0 in self._own_versions.get(name, ()):
                    del self._own_versions[name]
                if should_track:
                    self._tracking.track(name, client_id)
        elif "write" not in command.flags:
            return
        elif not self.no_loop:
            for name in names:
                self._reading.setdefault(name, False)
                self._writing[name] = None
                # Do not wait for the notification of the change, which may arrive after the reply.
                if self._tracking.untrack(name, client_id):
                    self._overwritten.setdefault(position, []).append(name)
                    self._defer(name)
        elif "blocking" not in command.flags:
            self._writing.update(dict.fromkeys(names))

    def after_commands(self, ops: Iterable[Any], results: Sequence[Result]) -> dict[int, bytes]:
        """Send the delayed invalidations, which follow the replies.

        Return those for the client's own writes by reply position. The caller must send each one
        after that reply.
        """
        self._take_deferred()
        names = [name for name, changed in self._reading.items() if changed]
        for key, version in (
            _written_versions(ops, results) if self.no_loop and self._writing else ()
        ):
            self._max_own_key_bytes = max(self._max_own_key_bytes, len(key))
            versions = self._own_versions.setdefault(name_of(key), [])
            versions[:] = [*versions[-MAX_OWN_VERSIONS + 1 :], version]
            if len(self._own_versions) > MAX_OWN_CHANGES:
                del self._own_versions[next(iter(self._own_versions))]
        observed = self._observed
        untracked = self._untracked
        self._reading = {}
        self._writing = {}
        self._observed = []
        self._untracked = False
        names += [name for name, version in observed if not self.is_own_write(name, version)]
        overwritten, self._overwritten = self._overwritten, {}
        inline = self.session.resp3 and self.redirect in (None, self.session)
        if not inline:
            names += chain.from_iterable(overwritten.values())
        if untracked or names:
            self._send(None if untracked else names, after_replies=True)
        return {
            position: b"".join(_invalidation((name,)) for name in written)
            for position, written in overwritten.items()
            if inline
        }

    # -- invalidation

    def is_own_write(self, name: bytes, version: int) -> bool:
        """Return whether to suppress the invalidation because this client made the change.

        While its write is in progress, the decision is deferred until the result is known.
        """
        if name in self._writing:
            self._observed.append((name, version))
            self._defer(name)
            return True
        versions = self._own_versions.pop(name, [])
        if version not in versions:
            return False
        if later := versions[versions.index(version) + 1 :]:
            self._own_versions[name] = later
        return True

    def invalidate(self, names: Sequence[bytes]) -> None:
        """Invalidate ``names``, but delay those that a command in progress uses."""
        immediate = []
        for name in names:
            if name in self._reading:
                self._reading[name] = True
            awaits_reply = self.session.blocked is None or name in self._writing
            if self._untracked or (name in self._reading and awaits_reply):
                self._defer(name)
            else:
                immediate.append(name)
        if immediate:
            self._send(immediate)

    def _defer(self, name: bytes | None) -> None:
        """Delay an invalidation so that it does not overtake a reply, up to ``MAX_DEFERRAL_S``."""
        self._deferred[name] = None
        if self._timer is None:
            self._timer = self.session.backend.call_later(MAX_DEFERRAL_S, self._send_deferred)

    def _send_deferred(self) -> None:
        self._send(self._take_deferred())

    def _take_deferred(self) -> list[bytes] | None:
        """Cancel the timer and return the deferred keys, or None for all keys."""
        if self._timer is not None:
            self._timer.cancel()
        names = self._deferred
        self._deferred = {}
        self._timer = None
        return None if None in names else [name for name in names if name is not None]

    def invalidate_all(self) -> None:
        self._reading = dict.fromkeys(self._reading, True)
        self._own_versions = {}
        if self._untracked:
            self._defer(None)
        else:
            self._send(None)

    def _send(self, names: Sequence[bytes] | None, after_replies: bool = False) -> None:
        source = self.session
        target = self.redirect or self.session
        assert source.connection is not None
        if names and not self._tracking.may_send(names):
            names = None
        if target.connection is None or not (target is source or _may_redirect(source, target)):
            self.broken = True
            if source.resp3:
                notice = bulk(b"tracking-redir-broken"), integer(target.client_id)
                source.connection.send_message(push_message(notice, True))
        elif target.resp3:
            send = (
                target.connection.push
                if after_replies and target is source
                else target.connection.send_message
            )
            send(_invalidation(names))
        elif target is not source and target.subscriber is not None:
            keys = NULL[False] if names is None else array(map(bulk, names))
            target.connection.send_message(array((bulk(b"message"), bulk(INVALIDATIONS), keys)))


def _invalidation(names: Sequence[bytes] | None) -> bytes:
    """Return the RESP3 message that invalidates the keys ``names``, or all keys for None."""
    keys = NULL[True] if names is None else array(map(bulk, names))
    return push_message((bulk(b"invalidate"), keys), True)


def _written_versions(ops: Iterable[Any], results: Sequence[Result]) -> Iterator[tuple[bytes, int]]:
    """Yield (key, new version) for each changed key. A deleted key has version 0."""
    for op, result in zip(ops, results, strict=False):
        if result.status > Status.CREATED:
            continue
        if type(op) is Atomic:
            yield from _written_versions(op.ops, result.parts)
        elif type(op) is SetMany and result.version:  # across groups, there is no one version
            yield from ((key, result.version) for key, _ in op.items)
        elif type(op) is Delete or (type(op) in _ALWAYS_WRITING and result.version):
            yield op.key, result.version
        elif type(op) is Execute and COMMANDS_BY_NAME[op.name].kind is bytes and result.version:
            yield op.key, result.version  # a string command reports a version only if it wrote


# -- ``CLIENT`` subcommands


def tracking(session: Session, args: list[bytes]) -> Plan:
    """Handle ``CLIENT TRACKING ON | OFF [option ...]``."""
    options = set[bytes]()
    prefixes = list[bytes]()
    rest = iter(args[3:])
    redirect: Session | None = None
    for arg in rest:
        option = arg.upper()
        if option in _OPTIONS:
            options.add(option)
        elif option not in (b"REDIRECT", b"PREFIX") or (value := next(rest, None)) is None:
            raise RedisError(SYNTAX)
        elif option == b"PREFIX":
            prefixes.append(value)
        elif redirect is not None:
            raise RedisError("ERR A client can only redirect to a single other client")
        else:
            redirect = _redirect_target(session, integer_argument(value))
    if args[2].upper() not in (b"ON", b"OFF"):
        raise RedisError(SYNTAX)
    if args[2].upper() == b"OFF":
        if session.tracker is not None:
            session.tracker.close()
        return OK
    _check_options(session.tracker, options, prefixes)
    return partial(_enable, session, frozenset(options), prefixes, redirect)


def _redirect_target(source: Session, client_id: int) -> Session:
    """Return the ``REDIRECT`` target, without revealing that another user's client exists."""
    for target in source.backend.sessions():
        if target.client_id == client_id and _may_redirect(source, target):
            return target
    raise RedisError("ERR The client ID you want redirect to does not exist")


def _may_redirect(source: Session, target: Session) -> bool:
    """Return whether ``target`` is an open RESP connection with the same user as ``source``.

    Either connection can change its user, so this is checked for every message.
    """
    connection = target.connection
    if connection is None or connection.transport is None or connection.front_end != "resp":
        return False
    user = source.user
    other = connection.identity.user
    return other is not None and (other.name, other.identity) == (user.name, user.identity)


def _check_options(tracker: Tracker | None, options: set[bytes], prefixes: list[bytes]) -> None:
    """Raise ``RedisError`` if the options conflict with each other or with the current mode."""
    opted = options & {b"OPTIN", b"OPTOUT"}
    if prefixes and b"BCAST" not in options:
        raise RedisError("ERR PREFIX option requires BCAST mode to be enabled")
    if tracker is not None and (b"BCAST" in options) != (b"BCAST" in tracker.options):
        raise RedisError(_MODE_SWITCH_ERROR.format("BCAST mode on/off"))
    if opted and b"BCAST" in options:
        raise RedisError("ERR OPTIN and OPTOUT are not compatible with BCAST")
    if len(opted) > 1:
        raise RedisError("ERR You can't specify both OPTIN mode and OPTOUT mode")
    if tracker is not None and opted and {b"OPTIN", b"OPTOUT"} - opted & tracker.options:
        raise RedisError(_MODE_SWITCH_ERROR.format("OPTIN/OPTOUT mode"))
    existing = [] if tracker is None else [*tracker.prefixes]
    if len(existing) + len(prefixes) > MAX_PREFIXES:
        raise RedisError(f"ERR too many tracked prefixes; the limit is {MAX_PREFIXES} per client")
    for index, prefix in enumerate(prefixes, 1):
        for kind, others in ("an existing", existing), ("another provided", prefixes[index:]):
            for other in others:
                if prefix.startswith(other) or other.startswith(prefix):
                    one, another = (each.decode(errors="replace") for each in (prefix, other))
                    raise RedisError(
                        f"ERR Prefix '{one}' overlaps with {kind} prefix '{another}'. Prefixes for"
                        " a single client must not overlap."
                    )


async def _enable(
    session: Session, options: frozenset[bytes], prefixes: list[bytes], redirect: Session | None
) -> bytes:
    with session.backend.redis.feeds.reserve(Interest.KEYS) as until_ready:
        (result,) = await session.wait(until_ready)
    checked(result, UNAVAILABLE=FEEDS_UNAVAILABLE)
    if session.connection is not None and session.connection.transport is not None:
        tracker = session.tracker = session.tracker or Tracker(session)
        tracker.options = options
        tracker.no_loop = b"NOLOOP" in options
        tracker.redirect = redirect
        tracker.broken = False
        if b"BCAST" in options:
            tracker.prefixes.update(dict.fromkeys(prefixes or [b""]))
            tracker.prefix_bytes = sum(PREFIX_BYTES + len(each) for each in tracker.prefixes)
        session.read_only = False  # a stale read could return a value that was already invalidated
        session.backend.shared(TrackingTable).add(tracker)
    return OK


def caching(session: Session, choice: bytes) -> bytes:
    """Handle ``CLIENT CACHING YES | NO``."""
    if session.tracker is None:
        raise RedisError(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN"
            " or OPTOUT mode enabled"
        )
    mode = {b"YES": b"OPTIN", b"NO": b"OPTOUT"}.get(choice)
    if mode is None:
        raise RedisError(SYNTAX)
    if mode not in session.tracker.options:
        raise RedisError(
            f"ERR CLIENT CACHING {choice.decode()} is only valid when tracking is enabled in"
            f" {mode.decode()} mode."
        )
    session.tracker.caching = True
    return OK


def redirect_of(session: Session) -> int:
    """Return the redirect target's client ID, 0 if there is none, or -1 if tracking is off."""
    tracker = session.tracker
    return -1 if tracker is None else 0 if tracker.redirect is None else tracker.redirect.client_id


def tracking_info(session: Session) -> bytes:
    """Handle ``CLIENT TRACKINGINFO``."""
    tracker = session.tracker
    flags = [b"off"]
    if tracker is not None:
        options = tracker.options
        found = {
            b"on": True,
            b"bcast": b"BCAST" in options,
            b"optin": b"OPTIN" in options,
            b"caching-yes": b"OPTIN" in options and tracker.caching,
            b"optout": b"OPTOUT" in options,
            b"caching-no": b"OPTOUT" in options and tracker.caching,
            b"noloop": tracker.no_loop,
            b"broken_redirect": tracker.broken,
        }
        flags = [flag for flag, is_set in found.items() if is_set]
    fields = {
        "flags": (b"~" if session.resp3 else b"*") + array(map(bulk, flags))[1:],
        "redirect": integer(redirect_of(session)),
        "prefixes": array(map(bulk, sorted(() if tracker is None else tracker.prefixes))),
    }
    return mapping(fields, session.resp3)
