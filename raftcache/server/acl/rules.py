"""Rules: the words of ``ACL SETUSER`` and of a file of users (https://valkey.io/topics/acl/).

Beyond Redis's there are ``cert=NAME`` and ``resetcerts`` for the names of certificates, and slow
hashes behind ``#``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from typing import Final

import msgspec

from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES
from raftcache.server.acl.categories import CATEGORIES, CATEGORIES_OF, has_subcommands
from raftcache.server.acl.passwords import HASH, digest_of, matching, salt_of, slow_hash
from raftcache.server.acl.user import READ, WRITE, Selector, User

MAX_PASSWORDS: Final = 16
"""Of one user."""
MAX_NAME_BYTES: Final = 256
MAX_USER_BYTES: Final = 8 * 1024
"""All rules of one user, as ``ACL LIST`` shows them."""

_SYNTAX: Final = "Syntax error"
_UNKNOWN: Final = "Unknown command or category name in ACL"
_BAD_HASH: Final = (
    "The password hash must be exactly 64 characters and contain only lowercase hexadecimal"
    " characters"
)
_AFTER_ALL: Final = (
    "Adding a pattern after the * pattern (or the 'all{0}' flag) is not valid and does not have any"
    " effect. Try 'reset{0}' to start with an empty list of {1}"
)
_BLANK: Final = re.compile(rb"[\s\0]")
_KEYS: Final = re.compile(rb"(?:%(R|W|RW|WR))?~(.*)", re.IGNORECASE | re.DOTALL)
_MODES: Final = {b"R": READ, b"W": WRITE}
_SIGNS: Final = {READ: b"%R~", WRITE: b"%W~", READ | WRITE: b"~"}
_ALL_KEYS: Final = ((b"*", READ | WRITE),)
_SYNONYMS: Final = {
    b"allkeys": b"~*",
    b"allchannels": b"&*",
    b"allcommands": b"+@all",
    b"nocommands": b"-@all",
}


class RuleError(ValueError):
    """Rules that cannot be applied. The message has no password."""


class Hashing:
    """Makes the hashes for rules with passwords. ``salt``: for a user who has none, in hexadecimal;
    without one, passwords get only their digests. ``configured``: the digests of the passwords in
    the node's settings."""

    def __init__(self, salt: bytes = b"", configured: Sequence[bytes] = ()) -> None:
        self._salt, self.configured = salt, configured
        self._slow = cache(slow_hash)

    def matching(self, digest: bytes, user: User) -> list[bytes]:
        """The user's hashes of the password with this digest."""
        return matching(digest, user.passwords, self._slow)

    def new(self, digest: bytes, user: User) -> bytes:
        """A further hash. Those of a user share their salt, so that a login computes only one."""
        salt = next(filter(None, map(salt_of, user.passwords)), self._salt)
        return self._slow(digest, salt) if self._salt else digest


# -- from rules to a user


def check_name(name: bytes) -> None:
    """``RuleError`` unless a user may be called so."""
    if _BLANK.search(name):
        raise RuleError("Usernames can't contain spaces or null characters")
    if not 0 < len(name) <= MAX_NAME_BYTES:
        raise RuleError(f"Usernames have 1 to {MAX_NAME_BYTES} bytes")


def with_rules(user: User, rules: Iterable[bytes], hashing: Hashing | None = None) -> User:
    """The user after these rules. ``RuleError``: one of them is wrong."""
    hashing = hashing or Hashing()
    for rule in _with_whole_selectors(rules):
        try:
            user = _with_rule(user, rule, hashing)
        except RuleError as wrong:
            shown = rule[:1] + b"..." if rule[:1] in b"><" else _shown(rule)
            raise RuleError(
                f"Error in ACL SETUSER modifier '{shown.decode(errors='replace')}': {wrong}"
            ) from None
    if len(describe(user)) > MAX_USER_BYTES:
        raise RuleError(f"The rules of a user have at most {MAX_USER_BYTES} bytes")
    return user


def _shown(rule: bytes) -> bytes:
    """A rule for an error, without a password that has got into a selector."""
    return re.sub(rb"([ (][<>])[^ )]+", rb"\1...", rule[:256])


def _with_whole_selectors(words: Iterable[bytes]) -> Iterator[bytes]:
    """The rules in ``words``, of which a selector may take several."""
    begun: list[bytes] = []
    for word in words:
        if begun or word.startswith(b"("):
            begun.append(word)
            if word.endswith(b")"):
                yield b" ".join(begun)
                begun = []
        elif word:
            yield word
    if begun:
        start = _shown(begun[0]).decode(errors="replace")
        raise RuleError(f"Unmatched parenthesis in acl selector starting at '{start}'.")


def _with_rule(user: User, rule: bytes, hashing: Hashing) -> User:
    first, *others = user.selectors
    match rule.lower():
        case b"on" | b"off" as state:
            return replace(user, enabled=state == b"on")
        case b"nopass" | b"resetpass" as which:
            return replace(user, no_password=which == b"nopass", passwords=(), configured=False)
        case b"reset":
            return User(user.name, identity=user.identity)
        case b"resetcerts":
            return replace(user, certificates=())
        case b"clearselectors":
            return replace(user, selectors=(first,))
        case b"sanitize-payload" | b"skip-sanitize-payload":  # ``RESTORE`` always checks
            return user
    if rule[:1] in b">#":
        return _with_password(user, rule, hashing)
    if rule[:1] in b"<!":
        return _without_password(user, rule, hashing)
    if rule[:5].lower() == b"cert=":
        if not rule[5:] or _BLANK.search(rule):
            raise RuleError(_SYNTAX)
        return replace(user, certificates=(*dict.fromkeys((*user.certificates, rule[5:])),))
    if rule.startswith(b"("):
        selector = Selector()
        for word in rule[1:-1].split():
            selector = _with_right(selector, word)
        return replace(user, selectors=(*user.selectors, selector))
    return replace(user, selectors=(_with_right(first, rule), *others))


def _hash_in(rule: bytes) -> bytes:
    if rule[:1] in b"><":
        return digest_of(rule[1:])
    if not HASH.fullmatch(rule[1:]):
        raise RuleError(_BAD_HASH)
    return rule[1:]


def _with_password(user: User, rule: bytes, hashing: Hashing) -> User:
    hashed = _hash_in(rule)
    if rule.startswith(b">"):
        hashed = (hashing.matching(hashed, user) or [hashing.new(hashed, user)])[0]
    passwords = (*dict.fromkeys((*user.passwords, hashed)),)
    if len(passwords) > MAX_PASSWORDS:
        raise RuleError(f"A user has at most {MAX_PASSWORDS} passwords")
    return replace(user, passwords=passwords, no_password=False)


def _without_password(user: User, rule: bytes, hashing: Hashing) -> User:
    hashed = _hash_in(rule)
    found = [hashed] if salt_of(hashed) else hashing.matching(hashed, user)
    left = tuple(each for each in user.passwords if each not in found)
    configured = user.configured and hashed in hashing.configured
    if left == user.passwords and not configured:
        raise RuleError("The password you are trying to remove from the user does not exist")
    # Without any password, ``configured`` would open a node whose settings have none.
    stays = user.configured and not configured and bool(left or hashing.configured)
    return replace(user, passwords=left, configured=stays)


def _with_right(selector: Selector, rule: bytes) -> Selector:
    word = rule.lower()
    rule = _SYNONYMS.get(word, rule)
    if _BLANK.search(rule):
        raise RuleError(_SYNTAX)
    if len(rule) > MAX_PATTERN_BYTES:
        raise RuleError(f"A rule has at most {MAX_PATTERN_BYTES} bytes")
    if word == b"resetkeys":
        return replace(selector, keys=())
    if word == b"resetchannels":
        return replace(selector, channels=())
    if word in (b"alldbs", b"resetdbs"):
        return replace(selector, databases=None if word == b"alldbs" else frozenset())
    if word.startswith(b"db="):
        return replace(selector, databases=_databases(word[3:]))
    if rule[:1] in b"+-":
        return replace(selector, commands=_commands(selector, rule.lower().decode("latin-1")))
    if rule.startswith(b"&"):
        if rule == b"&*":
            return replace(selector, channels=(b"*",))
        if b"*" in selector.channels:
            raise RuleError(_AFTER_ALL.format("channels", "channels"))
        return replace(selector, channels=(*dict.fromkeys((*selector.channels, rule[1:])),))
    if (found := _KEYS.fullmatch(rule)) is None:
        raise RuleError(_SYNTAX)
    if rule == b"~*":
        return replace(selector, keys=_ALL_KEYS)
    if selector.keys == _ALL_KEYS:
        raise RuleError(_AFTER_ALL.format("keys", "patterns"))
    keys, modes = dict(selector.keys), _MODES.get((found[1] or b"").upper(), READ | WRITE)
    keys[found[2]] = keys.get(found[2], 0) | modes
    return replace(selector, keys=_ALL_KEYS if _ALL_KEYS[0] in keys.items() else (*keys.items(),))


def _databases(text: bytes) -> frozenset[int]:
    if not re.fullmatch(rb"-?\d{1,18}(,-?\d{1,18})*", text):
        raise RuleError(_SYNTAX)
    numbers = frozenset(map(int, text.split(b",")))
    if min(numbers) < 0 or max(numbers) >= 2**31:
        raise RuleError("The provided database ID is out of range")
    return numbers


def _commands(selector: Selector, rule: str) -> tuple[str, ...]:
    """The rules for commands after a further one, without those that it overrules."""
    name = rule[1:]
    if name == "@all":
        return (rule,)
    command, bar, argument = name.rpartition("|")
    if name not in CATEGORIES_OF and not (name[:1] == "@" and name[1:] in CATEGORIES):
        if not bar or rule[0] == "-" or command not in CATEGORIES_OF or has_subcommands(command):
            raise RuleError(_UNKNOWN)
        if "|" in command:
            raise RuleError("Allowing first-arg of a subcommand is not supported")
        if not argument:
            raise RuleError(_SYNTAX)
    kept = (x for x in selector.commands if name not in (x[1:], x[1:].partition("|")[0]))
    return (*kept, rule)


# -- from a user to rules


def keys_of(selector: Selector) -> bytes:
    """The rules for keys."""
    return b" ".join(_SIGNS[modes] + pattern for pattern, modes in selector.keys)


def channels_of(selector: Selector) -> bytes:
    """The rules for channels."""
    return b" ".join(b"&" + pattern for pattern in selector.channels)


def databases_of(selector: Selector) -> bytes:
    """The rule for databases; empty: there are none."""
    if selector.databases is None:
        return b"alldbs"
    numbers = b",".join(b"%d" % each for each in sorted(selector.databases))
    return numbers and b"db=" + numbers


def commands_of(selector: Selector) -> bytes:
    """The rules for commands."""
    return " ".join(selector.commands).encode("latin-1")


def _rights(selector: Selector) -> bytes:
    parts = (
        keys_of(selector),
        b"" if b"*" in selector.channels else b"resetchannels",
        channels_of(selector),
        b"" if selector.databases is None else databases_of(selector) or b"resetdbs",
        commands_of(selector),
    )
    return b" ".join(filter(None, parts))


def describe(user: User) -> bytes:
    """The user's line of ``ACL LIST``, and of a file of users."""
    first, *others = map(_rights, user.selectors)
    words = [b"user", user.name, b"on" if user.enabled else b"off"]
    words += [b"nopass"] * user.no_password + [b"#" + each for each in user.passwords]
    words += [b"cert=" + each for each in user.certificates]
    return b" ".join([*words, first, *(b"(%b)" % each for each in others)])


# -- many users


def parse_file(text: bytes, path: str) -> dict[bytes, User]:
    """The users in a file as Redis's ``aclfile``. ``RuleError``: it says which line is wrong."""
    users: dict[bytes, User] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith(b"#"):
            continue
        try:
            if words[0] != b"user" or len(words) < 2:
                raise RuleError("should start with user keyword followed by the username")
            check_name(words[1])
            if words[1] in users:
                raise RuleError(f"Duplicate user '{words[1].decode(errors='replace')}' found")
            users[words[1]] = with_rules(User(words[1]), words[2:])
        except RuleError as wrong:
            reason = str(wrong).replace("ACL SETUSER modifier", "rule")
            raise RuleError(f"{path}:{number}: {reason}") from None
    return users


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_all: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode: Final[Callable[[bytes], User]] = msgspec.msgpack.Decoder(User).decode


def pack(user: User) -> bytes:
    """A user as the log has it, and as other nodes are told."""
    return _encode(user)


@lru_cache(maxsize=4096)
def unpack(packed: bytes) -> User:
    """Inverse of ``pack``. A user that has not changed stays the same object, with all that it has
    prepared."""
    return _decode(packed)


def pack_all(users: Mapping[bytes, User]) -> bytes:
    """Users as one value."""
    return _encode([users[name] for name in sorted(users)])


def unpack_all(value: bytes) -> dict[bytes, User]:
    """Inverse of ``pack_all``. An empty value has no users."""
    users = (unpack(bytes(each)) for each in (_decode_all(value) if value else ()))
    return {user.name: user for user in users}
