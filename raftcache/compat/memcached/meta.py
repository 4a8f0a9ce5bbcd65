"""The memcached meta commands: ``mg``, ``ms``, ``md``, ``ma`` and ``me``.

Flags are single letters, some with an argument. A reply includes the flags that request data, in
the order of the request.
"""

import base64
import binascii
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftcache.cache.engine.reply_limit import MAX_ENTRY_REPLY_BYTES
from raftcache.cache.ops import (
    PLACEHOLDER,
    STALE,
    Atomic,
    Condition,
    Delete,
    Get,
    Match,
    Result,
    Set,
    Status,
    TakeRefreshLease,
    mark_indeterminate,
    stale_flags,
)
from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.operations import (
    ABSENT,
    BAD_LINE,
    EXCLUSIVE,
    EXISTS,
    FLAGS_TOO_LARGE,
    NOT_FOUND,
    NOT_STORED,
    STORED,
    Expiry,
    MemcachedError,
    Probe,
    Reply,
    Steps,
    checked,
    discard,
    increment,
    increment_or_create,
    mark_stale,
    parse_expiry,
    parse_number,
    read_entry,
    read_operation,
    store,
    validate_key,
)
from raftcache.compat.memcached.parser import TOO_LARGE, MemcachedCommand
from raftcache.compat.memcached.text import MemcachedCommandSpec
from raftcache.server.recaching import MAX_FLAGS, flags_of, is_stale

MAX_OPAQUE_BYTES: Final = 31
FLAG_LETTERS: Final = b"bkOqvtscfuhlNTRFCMJDIE"
_UNSUPPORTED: Final = {b"mg": b"hlIE", b"ms": b"NE", b"md": b"E", b"ma": b"IE"}
_STALE_LEASE_MS: Final = 60_000
"""Duration of the refresh lease for a stale value without a TTL."""
_BAD_TOKEN: Final = "CLIENT_ERROR bad token in command line format"
_STATUS_CODES: Final = {STORED: b"HD", NOT_STORED: b"NS", EXISTS: b"EX", NOT_FOUND: b"NF"}


class MetaRequest:
    """The key of a meta command and its flags, which begin at index ``start``."""

    def __init__(self, args: list[bytes], start: int = 2) -> None:
        verb, self._raw_key = args[:2]
        # ``md`` and ``ma`` return the same error for any invalid flag.
        generic_error = "CLIENT_ERROR invalid or duplicate flag" if verb in (b"md", b"ma") else None
        self._bad_token = generic_error or _BAD_TOKEN
        self.key = validate_key(self._raw_key)
        self._flags: dict[bytes, bytes] = {}
        for arg in args[start:]:
            letter = arg[:1]
            if letter in self._flags:
                raise MemcachedError(generic_error or "CLIENT_ERROR duplicate flag")
            if letter not in FLAG_LETTERS:
                raise MemcachedError(generic_error or "CLIENT_ERROR invalid flag")
            if letter in _UNSUPPORTED[verb]:
                raise MemcachedError(f"CLIENT_ERROR flag {letter.decode()} is not supported")
            self._flags[letter] = arg[1:]
        if len(self._flags.get(b"O", b"")) > MAX_OPAQUE_BYTES:
            raise MemcachedError("CLIENT_ERROR opaque token too long")
        if b"b" in self._flags:
            try:
                self.key = base64.b64decode(self._raw_key, validate=True)
            except binascii.Error:
                raise MemcachedError(generic_error or "CLIENT_ERROR error decoding key") from None
            validate_key(self.key)

    def __contains__(self, letter: bytes) -> bool:
        return letter in self._flags

    def get[Parsed](self, letter: bytes, parse: Callable[..., Parsed]) -> Parsed | None:
        """Return the argument of a flag, parsed with ``parse``, or None if the flag is absent."""
        arg = self._flags.get(letter)
        return None if arg is None else parse(arg, self._bad_token)

    def mode(self, verb: str, modes: bytes) -> bytes:
        """Return the argument of ``M``. ``modes`` lists the valid letters, default first."""
        mode = self._flags.get(b"M", modes[:1])
        if len(mode) != 1:
            raise MemcachedError("CLIENT_ERROR incorrect length for M token")
        if mode not in modes:
            raise MemcachedError(f"CLIENT_ERROR invalid mode for {verb} M token")
        return mode

    def reply(self, status: bytes, data_flags: bytes = b"", entry: Result | None = None) -> bytes:
        """Build an unterminated reply line with the requested ``data_flags`` of ``entry``."""
        line = [status]
        for letter, argument in self._flags.items():
            if letter == b"O":
                line.append(b"O" + argument)
            elif letter == b"k":
                line.append(b"k" + self._raw_key + (b" b" if b"b" in self._flags else b""))
            elif entry is not None and letter in data_flags:
                line.append(b"%b%d" % (letter, _flag_value(entry, letter)))
        return b" ".join(line)

    def hit_reply(self, entry: Result, data_flags: bytes, suffix: bytes = b"") -> Reply:
        """Build the reply for a hit, with ``suffix`` after the flags."""
        value = entry.value or b""
        if b"v" not in self._flags:
            return (self.reply(b"HD", data_flags, entry), suffix, b"\r\n")
        return (
            self.reply(b"VA %d" % len(value), data_flags, entry),
            suffix,
            b"\r\n",
            value,
            b"\r\n",
        )


def _flag_value(entry: Result, letter: bytes) -> int:
    if letter == b"t":
        return -(-entry.ttl_ms // 1000) if entry.ttl_ms >= 0 else -1
    if letter == b"s":
        return len(entry.value or b"")
    return entry.version if letter == b"c" else flags_of(entry)


def _get(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``mg key flags*``.

    One client is chosen to recompute the value (``W``) if the key is missing (with ``N``),
    stale (``X``) or about to expire (with ``R``). All other clients receive ``Z``.
    """
    request = MetaRequest(command.args)
    vivify = request.get(b"N", parse_expiry)
    recache = request.get(b"R", parse_number)
    expiration = request.get(b"T", parse_expiry)
    (result,) = yield Probe(read_operation(request.key, expiration), may_store=vivify is not None)
    entry = read_entry(result)
    suffix = b""
    if entry.value is None and vivify is not None:
        ttl_ms, at_ms = vivify
        placeholder = Set(request.key, b"", ttl_ms, PLACEHOLDER, ABSENT, at_ms=at_ms)
        ops = placeholder, Get(request.key)
        (result,) = yield (Atomic(ops, independent=True, max_reply_bytes=MAX_ENTRY_REPLY_BYTES),)
        written, entry = map(checked, checked(result).parts)
        suffix = b" W" if checked(written).status is Status.CREATED else b""
    if entry.value is None:
        return () if b"q" in request else (request.reply(b"EN"), b"\r\n")
    stale = is_stale(entry.flags)
    if entry.flags == PLACEHOLDER and not entry.value:
        suffix = suffix or b" Z"
    elif stale or (recache is not None and 0 < entry.ttl_ms < recache * 1000):
        lease_ms = entry.ttl_ms if entry.ttl_ms > 0 else _STALE_LEASE_MS
        results = yield (TakeRefreshLease(request.key, entry.version, lease_ms),)
        (written,) = mark_indeterminate(results, partially_applied=expiration is not None)
        won = checked(written).status is Status.CREATED
        suffix = (b" X W" if won else b" Z X") if stale else b" W" if won else b" Z"
    return request.hit_reply(entry, b"tscf", suffix)


def _store(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``ms key bytes flags*``."""
    if len(command.args) < 3:
        raise MemcachedError(BAD_LINE)
    parse_number(command.args[2], BAD_LINE)
    request = MetaRequest(command.args, 3)
    expiration = request.get(b"T", parse_expiry) or Expiry()
    cas = request.get(b"C", parse_number)
    flags: int = request.get(b"F", partial(parse_number, maximum=MAX_FLAGS)) or 0
    mode = request.mode("ms", b"SEAPR")
    if command.error == TOO_LARGE and mode == b"S" and cas is None:
        yield from discard(request.key)
    if command.error:
        raise MemcachedError(command.error)
    max_bytes = backend.limits.max_value_bytes
    outdated = b"I" in request and cas is not None and mode == b"S"
    if outdated:
        if stale_flags(flags) is None:
            raise MemcachedError(FLAGS_TOO_LARGE)
        yield EXCLUSIVE
    outcome, result = yield from store(
        request.key, command.value, mode, flags, expiration, cas, max_bytes
    )
    if outdated and outcome == EXISTS and result.version > (cas or 0):
        # The CAS token is outdated: store the value anyway, but mark it as stale.
        outcome, result = yield from store(
            request.key, command.value, b"R", flags | STALE, expiration, None, max_bytes
        )
        outcome = STORED if outcome == STORED else NOT_FOUND
    if outcome == STORED and b"q" in request:
        return ()
    return (request.reply(_STATUS_CODES[outcome], b"c", result), b"\r\n")


def _delete(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``md key flags*``. With ``I``, the value is marked as stale instead of deleted."""
    request = MetaRequest(command.args)
    cas = request.get(b"C", parse_number)
    if b"I" in request:
        result = yield from mark_stale(request.key, cas, request.get(b"T", parse_expiry))
    else:
        condition = None if cas is None else Condition(Match.VERSION_IN, (cas,))
        (result,) = yield (Delete(request.key, condition),)
    if checked(result).status is Status.OK:
        return () if b"q" in request else (request.reply(b"HD"), b"\r\n")
    return (request.reply(b"EX" if result.version else b"NF"), b"\r\n")


def _arithmetic(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``ma key flags*``. With ``N``, a missing key is created."""
    request = MetaRequest(command.args)
    delta = request.get(b"D", parse_number)
    initial = request.get(b"J", parse_number) or 0
    delta = 1 if delta is None else delta
    delta = delta if request.mode("ma", b"I+D-") in b"I+" else -delta
    cas = request.get(b"C", parse_number)
    expiration = request.get(b"T", parse_expiry)
    vivify = request.get(b"N", parse_expiry)
    if vivify is None:
        entry = yield from increment(request.key, delta, cas, expiration)
    else:
        entry = yield from increment_or_create(request.key, delta, initial, vivify, cas, expiration)
    if entry.value is None:
        return (request.reply(b"EX" if entry.version else b"NF"), b"\r\n")
    return () if b"q" in request else request.hit_reply(entry, b"tc")


def _describe(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``me key [b]``, which returns human-readable metadata of an entry."""
    if len(command.args) < 2:
        raise MemcachedError(BAD_LINE)
    (entry,) = yield (Get(MetaRequest([b"mg", *command.args[1:]]).key),)
    if checked(entry).value is None:
        return (b"EN\r\n",)
    fields = command.args[1], _flag_value(entry, b"t"), entry.version, _flag_value(entry, b"s")
    return (b"ME %b exp=%d cas=%d size=%d\r\n" % fields,)


def _get_acl_commands(args: Sequence[bytes]) -> str:
    letters = {arg[:1] for arg in args[2:]}
    return ("getex" if b"T" in letters else "get") + " set" * (b"N" in letters)


def _store_acl_commands(args: Sequence[bytes]) -> str:
    return "append" if {b"MA", b"MP"}.intersection(args[3:]) else "set"


def _arithmetic_acl_commands(args: Sequence[bytes]) -> str:
    name = "decrby" if {b"MD", b"M-"}.intersection(args[2:]) else "incrby"
    return name + " expire" * any(arg[:1] == b"T" for arg in args[2:])


COMMANDS: Final = {
    b"mg": MemcachedCommandSpec(_get, _get_acl_commands, 2),
    b"ms": MemcachedCommandSpec(_store, _store_acl_commands, 2),
    b"md": MemcachedCommandSpec(_delete, "del", 2),
    b"ma": MemcachedCommandSpec(_arithmetic, _arithmetic_acl_commands, 2),
    b"me": MemcachedCommandSpec(_describe, "get"),
}
