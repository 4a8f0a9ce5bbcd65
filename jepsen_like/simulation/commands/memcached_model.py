"""A model of the memcached text, meta and binary protocols.

It is based on memcached's ``protocol.txt``, its binary protocol specification, and the differences
that raftcache documents. The model does not predict CAS tokens. It accepts the first token that the
node returns for an entry, provided that it exceeds all earlier tokens for that key.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from jepsen_like.clients.memcached_protocol import Frame, Lines, Reply, TextRequest
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES
from jepsen_like.simulation.commands.keyspace_state import (
    CommandError,
    Expiry,
    KeyspaceState,
    ModelEntry,
    UndecidedError,
)
from jepsen_like.simulation.commands.redis_model import INT64, parse_int

MemcachedRequest = TextRequest | Frame

EXCLUDED: Final = {b"flush_all": "deletes the keys of all other clients"}
"""Commands that the model-based memcached client never sends in any protocol, with the reason."""
MAX_KEY_BYTES: Final = 250
MAX_FLAGS: Final = 4294901759
MAX_STALE_FLAGS: Final = 65534
MONTH_S: Final = 30 * 24 * 3600
MAX_CAS_TOKEN: Final = 2**62
"""Upper bound on the CAS token of any entry."""
STALE_LEASE_MS: Final = 60_000
"""Duration of the lease that lets one client refresh a stale value that has no TTL."""

BAD_LINE: Final = "CLIENT_ERROR bad command line format"
NOT_A_NUMBER: Final = "CLIENT_ERROR cannot increment or decrement non-numeric value"
TOO_LARGE: Final = "SERVER_ERROR object too large for cache"
OVERFLOW: Final = "SERVER_ERROR increment would overflow: the maximum is"
STORED, NOT_STORED, EXISTS, NOT_FOUND = b"STORED", b"NOT_STORED", b"EXISTS", b"NOT_FOUND"


def check_reply(state: KeyspaceState, request: MemcachedRequest, actual: Reply) -> bool:
    """Apply ``request`` and return whether ``actual``, which is empty for no reply, is valid."""
    if isinstance(request, Frame):
        return (isinstance(actual, Frame) or not actual) and _binary(state, request, actual)
    if isinstance(actual, Frame):
        return False
    if (command := TEXT_COMMANDS.get(request.args[0])) is None:
        raise UndecidedError
    try:
        valid = command(state, request, actual)
    except CommandError as error:
        valid = len(actual) == 1 and actual[0].startswith(str(error).encode())
    return not actual if noreply(request) else valid


def noreply(request: MemcachedRequest) -> bool:
    """Return whether ``request`` has the ``noreply`` option, which suppresses even errors."""
    return isinstance(request, TextRequest) and request.args[-1] == b"noreply"


# -- key operations shared by all three protocols


def _validate_key(key: bytes) -> bytes:
    if len(key) > MAX_KEY_BYTES:
        raise CommandError(BAD_LINE)
    return key


def _expiry(state: KeyspaceState, exptime: int) -> Expiry | None:
    """Convert an ``exptime``: 0 is never, up to 30 days is relative, and more is a Unix time."""
    if 0 < exptime <= MONTH_S:
        return state.expires_after(exptime * 1000)
    return state.expires_at(max(1, exptime * 1000)) if exptime else None


def _put(state: KeyspaceState, key: bytes, entry: ModelEntry) -> None:
    """Store ``entry`` as a new version, whose CAS token is not yet known."""
    state.put(key, entry.value, entry.expiry)
    if key in state.keys:
        state.keys[key] = entry._replace(version=state.version, cas=0)


def _accept_token(state: KeyspaceState, key: bytes, token: int) -> bool:
    """Record a CAS token. A new one must exceed the key's previous token, and then stay fixed."""
    entry, qualified_key = state.lookup(key), state.qualify(key)
    if entry is None:  # the entry expired immediately after the write
        return True
    if entry.cas:
        return token == entry.cas
    highest, state.tokens[qualified_key] = state.tokens.get(qualified_key, 0), token
    state.keys[key] = entry._replace(cas=token)
    return token > highest


def _cas_matches(state: KeyspaceState, key: bytes, token: int | None) -> bool:
    """Return whether the key's entry has the CAS token ``token``. None matches any entry."""
    if token is None or state.keys[key].cas:
        return token in (None, state.keys[key].cas)
    unobserved = state.tokens.get(state.qualify(key), 0) < token < MAX_CAS_TOKEN
    return unobserved and state.maybe() and _accept_token(state, key, token)


def _is_older_token(state: KeyspaceState, key: bytes, token: int) -> bool:
    """Return whether ``token``, which must differ from the key's current token, is older."""
    if token <= state.tokens.get(state.qualify(key), 0):
        return True
    return not state.keys[key].cas and token < MAX_CAS_TOKEN and state.maybe()


def _is_valid_ttl(state: KeyspaceState, key: bytes, seconds: int) -> bool:
    """Return whether ``seconds`` is a possible TTL for the key, rounded up. -1 means no TTL."""
    entry = state.lookup(key)
    if entry is None or entry.expiry is None:
        return entry is None or seconds == -1
    min_ms, max_ms = _remaining_ms(state, entry.expiry)
    return seconds > 0 and min_ms <= seconds * 1000 < max_ms + 1000


def _remaining_ms(state: KeyspaceState, expiry: Expiry) -> tuple[float, float]:
    """Return the TTL bounds. Faults can delay expiration, but never raise the original TTL."""
    min_ms, max_ms = state.remaining_ms(expiry)
    return min_ms, max_ms if expiry.unix_ms else min(max_ms, (expiry.latest - expiry.set_at) * 1000)


def _read(state: KeyspaceState, key: bytes, exptime: int | None = None) -> ModelEntry | None:
    """Return the key's entry, and update its expiration time if ``exptime`` is given."""
    entry, qualified_key = state.lookup(key), state.qualify(key)
    if entry is not None and exptime is not None:
        lease = state.recache_leases.get(qualified_key)
        _put(state, key, entry._replace(expiry=_expiry(state, exptime)))
        if lease is not None and key in state.keys:  # touching a key does not end a refresh lease
            state.recache_leases[qualified_key] = lease
    return entry


def _edit(state: KeyspaceState, key: bytes, value: bytes) -> None:
    """Replace the value of an entry, preserving its metadata."""
    old = state.keys[key]
    _put(state, key, old._replace(value=value, placeholder=old.placeholder and not value))


def _new_entry(state: KeyspaceState, value: bytes, flags: int, exptime: int) -> ModelEntry:
    if flags > MAX_FLAGS:
        raise CommandError("CLIENT_ERROR")
    return ModelEntry(value, 0, _expiry(state, exptime), flags)


def _check_size(state: KeyspaceState, key: bytes, value: bytes, deletes: bool) -> None:
    """Reject an oversized value. With ``deletes``, also remove the key, as memcached does."""
    if len(value) > MAX_VALUE_BYTES:
        if deletes:
            state.remove(key)
        raise CommandError(TOO_LARGE)


def _store(
    state: KeyspaceState, verb: bytes, key: bytes, new: ModelEntry, cas: int | None
) -> bytes:
    """Apply ``set``, ``add``, ``replace``, ``append`` or ``prepend``, and return the text reply."""
    old, concatenates = state.lookup(key), verb in (b"append", b"prepend")
    if verb == b"add":
        if old is not None:
            return NOT_STORED
    elif old is None:
        if concatenates or verb == b"replace" or cas is not None:
            return NOT_STORED if concatenates or cas is None else NOT_FOUND
    elif not _cas_matches(state, key, cas):
        return EXISTS
    elif concatenates:
        value = old.value + new.value if verb == b"append" else new.value + old.value
        _check_size(state, key, value, deletes=False)
        _edit(state, key, value)
        return STORED
    _put(state, key, new)
    return STORED


def _precondition_error(state: KeyspaceState, key: bytes, cas: int | None) -> bytes | None:
    """Return the error reply if the key is missing or ``cas`` does not match, otherwise None."""
    if state.lookup(key) is None:
        return NOT_FOUND
    return None if _cas_matches(state, key, cas) else EXISTS


def _increment(state: KeyspaceState, key: bytes, delta: int) -> bytes:
    """Add ``delta`` to an existing key and return the new value."""
    old = parse_int(state.keys[key].value, NOT_A_NUMBER)
    if old < 0 and delta < 0:
        raise CommandError(NOT_A_NUMBER)
    total = max(0, old + delta) if delta < 0 else old + delta
    if total not in INT64:
        raise CommandError(OVERFLOW)
    _edit(state, key, b"%d" % total)
    return b"%d" % total


# -- text commands


def _get(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    verb, *keys = request.args
    exptime = int(keys.pop(0)) if verb.startswith(b"gat") else None
    for key in [_validate_key(key) for key in keys]:
        state.advance_time()
        if (entry := _read(state, key, exptime)) is None:
            continue
        if len(actual) < 3:
            return False
        line, value, actual = actual[0], actual[1], actual[2:]
        if verb.endswith(b"s"):
            line, _, token = line.rpartition(b" ")
            if not token.isdigit() or not _accept_token(state, key, int(token)):
                return False
        if (line, value) != (b"VALUE %b %d %d" % (key, entry.flags, len(entry.value)), entry.value):
            return False
    return actual == (b"END",)


def _set(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    verb, key, flags, exptime, _, *rest = request.args
    key, new = _validate_key(key), _new_entry(state, request.value or b"", int(flags), int(exptime))
    _check_size(state, key, new.value, deletes=verb == b"set")
    return actual == (_store(state, verb, key, new, int(rest[0]) if verb == b"cas" else None),)


def _incr(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    verb, key, delta = request.args[:3]
    by = int(delta) if verb == b"incr" else -int(delta)
    return actual == (
        _precondition_error(state, _validate_key(key), None) or _increment(state, key, by),
    )


def _touch(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    entry = _read(state, _validate_key(request.args[1]), int(request.args[2]))
    return actual == (NOT_FOUND if entry is None else b"TOUCHED",)


def _delete(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    failure = _precondition_error(state, _validate_key(request.args[1]), None)
    state.remove(request.args[1])
    return actual == (failure or b"DELETED",)


def _expect_pattern(pattern: bytes) -> Callable[[KeyspaceState, TextRequest, Lines], bool]:
    """Return a checker for a command whose reply must match ``pattern`` regardless of state."""
    return lambda state, request, actual: re.fullmatch(pattern, b"\n".join(actual)) is not None


# -- meta commands

UNSUPPORTED_FLAGS: Final = {b"mg": b"Ehl", b"ms": b"EN", b"md": b"E", b"ma": b"E"}
MODES: Final = {b"S": b"set", b"E": b"add", b"R": b"replace", b"A": b"append", b"P": b"prepend"}
CODES: Final = {STORED: b"HD", NOT_STORED: b"NS", EXISTS: b"EX", NOT_FOUND: b"NF"}


class MetaCommand:
    """The parsed key and flags of a meta command."""

    def __init__(self, request: TextRequest) -> None:
        verb, self.arg, *args = request.args
        self.flags = {arg[:1]: arg[1:] for arg in (args[1:] if verb == b"ms" else args)}
        self.key = _validate_key(self.arg)
        if any(letter in UNSUPPORTED_FLAGS.get(verb, b"") for letter in self.flags):
            raise CommandError("CLIENT_ERROR")
        if b"b" in self.flags:
            self.key = base64.b64decode(self.arg)

    def int_flag(self, letter: bytes) -> int | None:
        """Return the integer argument of a flag, or None if the flag is absent."""
        return int(self.flags[letter]) if letter in self.flags else None

    def matches_status(self, actual: Lines, code: bytes, suppressible: bool = False) -> bool:
        """Match ``code`` and the echoed flags, or no reply if ``q`` suppresses this status."""
        if suppressible and b"q" in self.flags:
            return not actual
        if len(actual) != 1:
            return False
        # The CAS token that ``ms`` returns for a value that it did not store is meaningless.
        args = [arg for arg in actual[0].split(b" ") if arg[:1] != b"c"]
        return args == [code, *(arg for letter in self.flags for arg in self._echo(letter))]

    def matches_entry(self, state: KeyspaceState, actual: Lines, entry: ModelEntry) -> bool:
        """Return whether ``actual`` describes ``entry`` with the fields that the flags select."""
        with_value = b"v" in self.flags
        if not actual or actual[1:] != ((entry.value,) if with_value else ()):
            return False
        args = actual[0].split(b" ")
        returned = {arg[:1]: arg[1:] for arg in args[1:]}
        expected = [b"VA", b"%d" % len(entry.value)] if with_value else [b"HD"]
        if args[0] != expected[0]:
            return False
        for letter in self.flags:
            if letter in b"ct":
                value, is_valid = (
                    returned.get(letter),
                    _accept_token if letter == b"c" else _is_valid_ttl,
                )
                if value is None or not is_valid(state, self.key, int(value)):
                    return False
                expected.append(letter + value)
            elif letter in b"fs":
                values = {b"f": entry.flags, b"s": len(entry.value)}
                expected.append(b"%b%d" % (letter, values[letter]))
            expected += self._echo(letter)
        return args == expected

    def _echo(self, letter: bytes) -> list[bytes]:
        if letter == b"k":
            return [b"k" + self.arg, b"b"] if b"b" in self.flags else [b"k" + self.arg]
        return [b"O" + self.flags[letter]] if letter == b"O" else []


def _meta_get(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    meta = MetaCommand(request)
    entry, vivify = _read(state, meta.key, meta.int_flag(b"T")), meta.int_flag(b"N")
    args = actual[0].split(b" ") if actual else []
    recache_flags = b"".join(sorted(arg for arg in args if arg in (b"W", b"X", b"Z")))
    plain = (b" ".join(arg for arg in args if arg not in (b"W", b"X", b"Z")), *actual[1:])
    if entry is not None:
        return meta.matches_entry(state, plain, entry) and _check_recache(
            state, meta.key, meta.int_flag(b"R"), recache_flags
        )
    if vivify is None:
        return meta.matches_status(actual, b"EN", suppressible=True)
    entry = ModelEntry(b"", 0, _expiry(state, vivify), placeholder=True)
    _put(state, meta.key, entry)
    return meta.matches_entry(state, plain, entry) and recache_flags == b"W"


def _check_recache(
    state: KeyspaceState, key: bytes, early_s: int | None, recache_flags: bytes
) -> bool:
    """Check ``X`` (stale), ``W`` (lease granted) and ``Z`` (lease held by another client).

    ``early_s`` is the argument of the ``R`` flag.
    """
    state.advance_time()
    entry, qualified_key = state.lookup(key), state.qualify(key)
    if entry is None:  # the entry and its lease expired after the read
        return True
    if entry.placeholder:
        return recache_flags == b"Z"
    if (b"X" in recache_flags) != entry.stale:
        return False
    may_recache, may_skip = entry.stale, not entry.stale
    if may_skip and early_s is not None and entry.expiry is not None:
        min_ms, max_ms = _remaining_ms(state, entry.expiry)
        may_recache, may_skip = min_ms < early_s * 1000, max_ms >= early_s * 1000
    match recache_flags.replace(b"X", b""):
        case b"W":
            lease_available = state.recache_leases.get(qualified_key, 0.0) <= state.interval.end
            state.recache_leases[qualified_key] = (
                entry.expiry or state.expires_after(STALE_LEASE_MS)
            ).earliest
            return may_recache and lease_available
        case b"Z":
            return may_recache and qualified_key in state.recache_leases
        case unexpected:
            return may_skip and not unexpected


def _check_stale(flags: int) -> None:
    if flags > MAX_STALE_FLAGS:
        raise CommandError("CLIENT_ERROR")


def _meta_set(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    meta = MetaCommand(request)
    new = _new_entry(
        state, request.value or b"", meta.int_flag(b"F") or 0, meta.int_flag(b"T") or 0
    )
    verb, cas = MODES[meta.flags.get(b"M", b"S")], meta.int_flag(b"C")
    _check_size(state, meta.key, new.value, deletes=verb == b"set" and cas is None)
    invalidating_cas = cas if b"I" in meta.flags and verb == b"set" else None
    if invalidating_cas is not None:
        _check_stale(new.flags)
    status = _store(state, verb, meta.key, new, cas)
    if (
        status == EXISTS
        and invalidating_cas is not None
        and _is_older_token(state, meta.key, invalidating_cas)
    ):
        status = _store(state, verb, meta.key, new._replace(stale=True), None)
    if status != STORED:
        return meta.matches_status(actual, CODES[status])
    return not actual if b"q" in meta.flags else meta.matches_entry(state, actual, new)


def _meta_delete(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    meta = MetaCommand(request)
    if failure := _precondition_error(state, meta.key, meta.int_flag(b"C")):
        return meta.matches_status(actual, CODES[failure])
    if b"I" in meta.flags:
        entry, exptime = state.keys[meta.key], meta.int_flag(b"T")
        _check_stale(entry.flags)
        expiry = entry.expiry if exptime is None else _expiry(state, exptime)
        _put(state, meta.key, entry._replace(expiry=expiry, stale=True, placeholder=False))
    else:
        state.remove(meta.key)
    return meta.matches_status(actual, b"HD", suppressible=True)


def _meta_arithmetic(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    meta = MetaCommand(request)
    failure, vivify = _precondition_error(state, meta.key, meta.int_flag(b"C")), meta.int_flag(b"N")
    if failure == NOT_FOUND and vivify is not None:
        value = meta.flags.get(b"J", b"0")
        _put(state, meta.key, _new_entry(state, value, 0, vivify))
    elif failure:
        return meta.matches_status(actual, CODES[failure])
    else:
        delta = int(meta.flags.get(b"D", b"1"))
        value = _increment(
            state, meta.key, delta if meta.flags.get(b"M", b"I") in b"I+" else -delta
        )
        if (exptime := meta.int_flag(b"T")) is not None:
            _read(state, meta.key, exptime)
    return (
        not actual
        if b"q" in meta.flags
        else meta.matches_entry(state, actual, ModelEntry(value, 0))
    )


def _meta_debug(state: KeyspaceState, request: TextRequest, actual: Lines) -> bool:
    meta = MetaCommand(request)
    if (entry := state.lookup(meta.key)) is None:
        return actual == (b"EN",)
    pattern = rb"ME %b exp=(-?\d+) cas=(\d+) size=%d" % (re.escape(meta.arg), len(entry.value))
    parsed = re.fullmatch(pattern, b"\n".join(actual))
    if parsed is None:
        return False
    return _is_valid_ttl(state, meta.key, int(parsed[1])) and _accept_token(
        state, meta.key, int(parsed[2])
    )


TEXT_COMMANDS: Final[dict[bytes, Callable[[KeyspaceState, TextRequest, Lines], bool]]] = {
    **dict.fromkeys((b"get", b"gets", b"gat", b"gats"), _get),
    **dict.fromkeys((*MODES.values(), b"cas"), _set),
    **dict.fromkeys((b"incr", b"decr"), _incr),
    b"touch": _touch,
    b"delete": _delete,
    b"verbosity": _expect_pattern(b"OK"),
    b"version": _expect_pattern(rb"VERSION 1\.6\.\d+"),
    b"stats": _expect_pattern(rb"(STAT \S+ \S+\n)*END|RESET"),
    b"mg": _meta_get,
    b"ms": _meta_set,
    b"md": _meta_delete,
    b"ma": _meta_arithmetic,
    b"me": _meta_debug,
    b"mn": _expect_pattern(b"MN"),
}
"""Checkers for the text protocol commands, except ``quit``, which has no reply."""


# -- binary protocol


class Opcode(NamedTuple):
    """The semantics of a binary protocol opcode."""

    verb: bytes
    """The equivalent text protocol command."""
    quiet: bool = False
    """Whether the reply is suppressed on a miss (for reads) or on success (for other commands)."""
    with_key: bool = False


_OPCODE_PAIRS: Final = {
    b"get": (0x00, 0x09),
    b"set": (0x01, 0x11),
    b"add": (0x02, 0x12),
    b"replace": (0x03, 0x13),
    b"delete": (0x04, 0x14),
    b"incr": (0x05, 0x15),
    b"decr": (0x06, 0x16),
    b"quit": (0x07, 0x17),
    b"append": (0x0E, 0x19),
    b"prepend": (0x0F, 0x1A),
    b"gat": (0x1D, 0x1E),
}
NO_OP, GET_WITH_KEY = 0x0A, 0x0C
OPCODES: Final = {
    **{normal: Opcode(verb) for verb, (normal, _) in _OPCODE_PAIRS.items()},
    **{quiet: Opcode(verb, quiet=True) for verb, (_, quiet) in _OPCODE_PAIRS.items()},
    NO_OP: Opcode(b"mn"),
    0x0B: Opcode(b"version"),
    GET_WITH_KEY: Opcode(b"get", with_key=True),
    0x0D: Opcode(b"get", quiet=True, with_key=True),
    0x10: Opcode(b"stats"),
    0x1B: Opcode(b"verbosity"),
    0x1C: Opcode(b"touch"),
    0x23: Opcode(b"gat", with_key=True),
    0x24: Opcode(b"gat", quiet=True, with_key=True),
}
NOT_CREATED: Final = 0xFFFFFFFF
"""The expiration time with which binary ``incr`` and ``decr`` do not create a missing key."""
STATUSES: Final = {NOT_FOUND: 0x01, EXISTS: 0x02, NOT_STORED: 0x05}
ERROR_STATUSES: Final = {TOO_LARGE: 0x03, NOT_A_NUMBER: 0x06, OVERFLOW: 0x84}
INVALID: Final = 0x04


def _binary(state: KeyspaceState, request: Frame, actual: Reply) -> bool:
    if (opcode := OPCODES.get(request.opcode)) is None:
        raise UndecidedError
    reads = opcode.verb in (b"get", b"gat", b"touch")
    try:
        expected = (_binary_read if reads else _binary_write)(state, opcode, request)
    except CommandError as error:
        expected = Frame(request.opcode, status=ERROR_STATUSES.get(str(error), INVALID))
    if opcode.quiet and expected.status == (STATUSES[NOT_FOUND] if reads else 0):
        return not actual
    if not isinstance(actual, Frame):
        return False
    if expected.cas and not _accept_token(state, request.key, actual.cas):
        return False
    free_text = expected.status or opcode.verb == b"version"
    return actual == expected._replace(
        value=actual.value if free_text else expected.value,
        cas=expected.cas and actual.cas,
        opaque=request.opaque,
    )


def _binary_read(state: KeyspaceState, opcode: Opcode, request: Frame) -> Frame:
    """Apply a read and return the expected reply, whose ``cas`` is whether it has a token."""
    exptime = None if opcode.verb == b"get" else int.from_bytes(request.extras)
    entry, key = (
        _read(state, _validate_key(request.key), exptime),
        request.key if opcode.with_key else b"",
    )
    if entry is None:
        return Frame(request.opcode, key, status=STATUSES[NOT_FOUND])
    value = b"" if opcode.verb == b"touch" else entry.value
    return Frame(request.opcode, key, entry.flags.to_bytes(4), value, cas=True)


def _binary_write(state: KeyspaceState, opcode: Opcode, request: Frame) -> Frame:
    """Apply any other request and return the expected reply, as in ``_binary_read``."""
    verb, key, cas = opcode.verb, _validate_key(request.key), request.cas or None
    if verb in MODES.values():
        flags, exptime = struct.unpack("!II", request.extras or bytes(8))
        new = _new_entry(state, request.value, flags, exptime)
        _check_size(state, key, new.value, deletes=verb == b"set" and cas is None)
        status = _store(state, b"set" if cas and verb == b"add" else verb, key, new, cas)
        if status == NOT_STORED:
            status = {b"add": EXISTS, b"replace": NOT_FOUND}.get(verb, status)
        return Frame(request.opcode, cas=status == STORED, status=STATUSES.get(status, 0))
    if verb not in (b"delete", b"incr", b"decr"):
        return Frame(request.opcode)
    failure = _precondition_error(state, key, cas)
    delta, initial, exptime = struct.unpack("!QQI", request.extras or bytes(20))
    if failure == NOT_FOUND and verb != b"delete" and exptime != NOT_CREATED:
        _put(state, key, _new_entry(state, b"%d" % initial, 0, exptime))
        return Frame(request.opcode, value=initial.to_bytes(8), cas=True)
    if failure:
        return Frame(request.opcode, status=STATUSES[failure])
    if verb == b"delete":
        state.remove(key)
        return Frame(request.opcode)
    total = int(_increment(state, key, delta if verb == b"incr" else -delta))
    return Frame(request.opcode, value=total.to_bytes(8, signed=True), cas=True)
