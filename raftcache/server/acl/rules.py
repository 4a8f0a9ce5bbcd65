"""Parsing and formatting of the rules in ``ACL SETUSER`` and ACL files
(https://valkey.io/topics/acl/).

In addition to Redis's rules, ``cert=NAME`` and ``resetcerts`` manage client certificate names, and
the rule ``#HASH`` also accepts scrypt hashes.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from typing import Final

import msgspec

from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES
from raftcache.server.acl.categories import CATEGORIES, COMMAND_CATEGORIES, has_subcommands
from raftcache.server.acl.passwords import HASH, digest_of, matching_hashes, salt_of, slow_hash
from raftcache.server.acl.user import READ, WRITE, Selector, User

MAX_PASSWORDS: Final = 16
MAX_PASSWORD_BYTES: Final = 16 * 1024
MAX_NAME_BYTES: Final = 256
MAX_USER_BYTES: Final = 8 * 1024
"""Maximum size of one user's rules, as formatted by ``ACL LIST``."""
MAX_RULES: Final = 4096
"""Limits the rules in one change of a user, because applying them takes quadratic time."""

_SYNTAX: Final = "Syntax error"
_UNKNOWN: Final = "Unknown command or category name in ACL"
_BAD_HASH: Final = (
    "The password hash must be exactly 64 characters and contain only lowercase hexadecimal"
    " characters"
)
_PATTERN_AFTER_WILDCARD: Final = (
    "Adding a pattern after the * pattern (or the 'all{0}' flag) is not valid and does not have any"
    " effect. Try 'reset{0}' to start with an empty list of {1}"
)
_BLANK: Final = re.compile(rb"[\s\0]")
_KEYS: Final = re.compile(rb"(?:%(R|W|RW|WR))?~(.*)", re.IGNORECASE | re.DOTALL)
_MODES: Final = {b"R": READ, b"W": WRITE}
_KEY_RULE_PREFIXES: Final = {READ: b"%R~", WRITE: b"%W~", READ | WRITE: b"~"}
_ALL_KEYS: Final = ((b"*", READ | WRITE),)
_SYNONYMS: Final = {
    b"allkeys": b"~*",
    b"allchannels": b"&*",
    b"allcommands": b"+@all",
    b"nocommands": b"-@all",
}


class RuleError(ValueError):
    """An invalid ACL rule. The message never contains a password."""


class PasswordHasher:
    """Computes the password hashes for ACL rules that add or remove a password.

    Args:
        salt: Hexadecimal scrypt salt, which is used if the user has no salted password yet. If
            empty, new passwords are stored as plain SHA-256 digests.
        configured: SHA-256 digests of the passwords in the node's settings.
    """

    def __init__(self, salt: bytes = b"", configured: Sequence[bytes] = ()) -> None:
        self._salt = salt
        self.configured = configured
        self._slow = cache(slow_hash)

    def matching(self, digest: bytes, user: User) -> list[bytes]:
        return matching_hashes(digest, user.passwords, self._slow)

    def new(self, digest: bytes, user: User) -> bytes:
        """Return the hash for a new password of ``user``.

        All hashes of a user share one salt, so that a login runs scrypt only once.
        """
        salt = next(filter(None, map(salt_of, user.passwords)), self._salt)
        return self._slow(digest, salt) if self._salt else digest


# -- parsing


def check_name(name: bytes) -> None:
    if _BLANK.search(name):
        raise RuleError("Usernames can't contain spaces or null characters")
    if not 0 < len(name) <= MAX_NAME_BYTES:
        raise RuleError(f"Usernames must be 1 to {MAX_NAME_BYTES} bytes long")


def with_rules(
    user: User,
    rules: Sequence[bytes],
    hasher: PasswordHasher | None = None,
    *,
    confidential: bool = False,
) -> User:
    """Return a copy of ``user`` with ``rules`` applied, or raise ``RuleError``.

    With ``confidential``, as for a file, errors quote only permissions. Any other invalid rule may
    be a password that lacks its ``>``, or the rest of one that contains a space.
    """
    hasher = hasher or PasswordHasher()
    if len(b" ".join(rules).split(None, MAX_RULES)) > MAX_RULES:
        raise RuleError(f"At most {MAX_RULES} rules can be applied to a user at a time")
    for number, rule in enumerate(_merge_selectors(rules), 1):
        try:
            user = _with_rule(user, rule, hasher)
        except RuleError as error:
            if confidential and rule[:1] not in b"+-~%&(":
                raise RuleError(f"Error in rule {number} of the user: {error}") from None
            redacted = rule[:1] + b"..." if rule[:1] in b"><" else _redact(rule)
            noun = "rule" if confidential else "ACL SETUSER modifier"
            raise RuleError(
                f"Error in {noun} '{redacted.decode(errors='replace')}': {error}"
            ) from None
    if len(describe(user)) > MAX_USER_BYTES:
        raise RuleError(f"The rules of a user must not exceed {MAX_USER_BYTES} bytes")
    return user


def _redact(rule: bytes) -> bytes:
    """Redact any password inside a selector."""
    return re.sub(rb"([ (][<>])[^ )]+", rb"\1...", rule[:256])


def _merge_selectors(args: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the rules in ``args``, joining the arguments that form one selector."""
    pending: list[bytes] = []
    for token in args:
        if pending or token.startswith(b"("):
            pending.append(token)
            if token.endswith(b")"):
                yield b" ".join(pending)
                pending = []
        elif token:
            yield token
    if pending:
        start = _redact(pending[0]).decode(errors="replace")
        raise RuleError(f"Unmatched parenthesis in acl selector starting at '{start}'.")


def _with_rule(user: User, rule: bytes, hasher: PasswordHasher) -> User:
    first, *others = user.selectors
    match rule.lower():
        case b"on" | b"off" as state:
            return replace(user, enabled=state == b"on")
        case b"nopass" | b"resetpass" as flag:
            return replace(user, no_password=flag == b"nopass", passwords=(), configured=False)
        case b"reset":
            return User(user.name, identity=user.identity)
        case b"resetcerts":
            return replace(user, certificates=())
        case b"clearselectors":
            return replace(user, selectors=(first,))
        case b"sanitize-payload" | b"skip-sanitize-payload":  # ``RESTORE`` always validates
            return user
    if rule[:1] in b">#":
        return _with_password(user, rule, hasher)
    if rule[:1] in b"<!":
        return _without_password(user, rule, hasher)
    if rule[:5].lower() == b"cert=":
        if not rule[5:] or _BLANK.search(rule):
            raise RuleError(_SYNTAX)
        return replace(user, certificates=(*dict.fromkeys((*user.certificates, rule[5:])),))
    if rule.startswith(b"("):
        selector = Selector()
        for token in rule[1:-1].split():
            selector = _with_permission(selector, token)
        return replace(user, selectors=(*user.selectors, selector))
    return replace(user, selectors=(_with_permission(first, rule), *others))


def _parse_hash(rule: bytes) -> bytes:
    if rule[:1] in b"><":
        if len(rule) - 1 > MAX_PASSWORD_BYTES:
            raise RuleError(f"A password must not exceed {MAX_PASSWORD_BYTES} bytes")
        return digest_of(rule[1:])
    if not HASH.fullmatch(rule[1:]):
        raise RuleError(_BAD_HASH)
    return rule[1:]


def _with_password(user: User, rule: bytes, hasher: PasswordHasher) -> User:
    hashed = _parse_hash(rule)
    if rule.startswith(b">"):
        hashed = (hasher.matching(hashed, user) or [hasher.new(hashed, user)])[0]
    passwords = (*dict.fromkeys((*user.passwords, hashed)),)
    if len(passwords) > MAX_PASSWORDS:
        raise RuleError(f"A user can have at most {MAX_PASSWORDS} passwords")
    return replace(user, passwords=passwords, no_password=False)


def _without_password(user: User, rule: bytes, hasher: PasswordHasher) -> User:
    hashed = _parse_hash(rule)
    found = [hashed] if salt_of(hashed) else hasher.matching(hashed, user)
    remaining = tuple(each for each in user.passwords if each not in found)
    configured = user.configured and hashed in hasher.configured
    if remaining == user.passwords and not configured:
        raise RuleError("The password you are trying to remove from the user does not exist")
    # If no password remains, ``configured`` would turn authentication off on a node whose settings
    # have no password.
    keep_configured = user.configured and not configured and bool(remaining or hasher.configured)
    return replace(user, passwords=remaining, configured=keep_configured)


def _with_permission(selector: Selector, rule: bytes) -> Selector:
    token = rule.lower()
    rule = _SYNONYMS.get(token, rule)
    if _BLANK.search(rule):
        raise RuleError(_SYNTAX)
    if len(rule) > MAX_PATTERN_BYTES:
        raise RuleError(f"A rule must not exceed {MAX_PATTERN_BYTES} bytes")
    if token == b"resetkeys":
        return replace(selector, keys=())
    if token == b"resetchannels":
        return replace(selector, channels=())
    if token in (b"alldbs", b"resetdbs"):
        return replace(selector, databases=None if token == b"alldbs" else frozenset())
    if token.startswith(b"db="):
        return replace(selector, databases=_parse_databases(token[3:]))
    if rule[:1] in b"+-":
        return replace(
            selector, commands=_with_command_rule(selector, rule.lower().decode("latin-1"))
        )
    if rule.startswith(b"&"):
        if rule == b"&*":
            return replace(selector, channels=(b"*",))
        if b"*" in selector.channels:
            raise RuleError(_PATTERN_AFTER_WILDCARD.format("channels", "channels"))
        return replace(selector, channels=(*dict.fromkeys((*selector.channels, rule[1:])),))
    if (found := _KEYS.fullmatch(rule)) is None:
        raise RuleError(_SYNTAX)
    if rule == b"~*":
        return replace(selector, keys=_ALL_KEYS)
    if selector.keys == _ALL_KEYS:
        raise RuleError(_PATTERN_AFTER_WILDCARD.format("keys", "patterns"))
    keys = dict(selector.keys)
    modes = _MODES.get((found[1] or b"").upper(), READ | WRITE)
    keys[found[2]] = keys.get(found[2], 0) | modes
    return replace(selector, keys=_ALL_KEYS if _ALL_KEYS[0] in keys.items() else (*keys.items(),))


def _parse_databases(text: bytes) -> frozenset[int]:
    if not re.fullmatch(rb"-?\d{1,18}(,-?\d{1,18})*", text):
        raise RuleError(_SYNTAX)
    numbers = frozenset(map(int, text.split(b",")))
    if min(numbers) < 0 or max(numbers) >= 2**31:
        raise RuleError("The provided database ID is out of range")
    return numbers


def _with_command_rule(selector: Selector, rule: str) -> tuple[str, ...]:
    """Return the selector's command rules plus ``rule``, without those that it overrides."""
    name = rule[1:]
    if name == "@all":
        return (rule,)
    command, bar, argument = name.rpartition("|")
    if name not in COMMAND_CATEGORIES and not (name[:1] == "@" and name[1:] in CATEGORIES):
        if (
            not bar
            or rule[0] == "-"
            or command not in COMMAND_CATEGORIES
            or has_subcommands(command)
        ):
            raise RuleError(_UNKNOWN)
        if "|" in command:
            raise RuleError("Allowing first-arg of a subcommand is not supported")
        if not argument:
            raise RuleError(_SYNTAX)
    kept = (x for x in selector.commands if name not in (x[1:], x[1:].partition("|")[0]))
    return (*kept, rule)


# -- formatting


def format_keys(selector: Selector) -> bytes:
    return b" ".join(_KEY_RULE_PREFIXES[modes] + pattern for pattern, modes in selector.keys)


def format_channels(selector: Selector) -> bytes:
    return b" ".join(b"&" + pattern for pattern in selector.channels)


def format_databases(selector: Selector) -> bytes:
    """Format the selector's database rule. The result is empty if no database is allowed."""
    if selector.databases is None:
        return b"alldbs"
    numbers = b",".join(b"%d" % each for each in sorted(selector.databases))
    return numbers and b"db=" + numbers


def format_commands(selector: Selector) -> bytes:
    return " ".join(selector.commands).encode("latin-1")


def _format_selector(selector: Selector) -> bytes:
    parts = (
        format_keys(selector),
        b"" if b"*" in selector.channels else b"resetchannels",
        format_channels(selector),
        b"" if selector.databases is None else format_databases(selector) or b"resetdbs",
        format_commands(selector),
    )
    return b" ".join(filter(None, parts))


def describe(user: User) -> bytes:
    """Format the user as one line of ``ACL LIST`` output. ACL files use the same format."""
    first, *others = map(_format_selector, user.selectors)
    args = [b"user", user.name, b"on" if user.enabled else b"off"]
    args += [b"nopass"] * user.no_password + [b"#" + each for each in user.passwords]
    args += [b"cert=" + each for each in user.certificates]
    return b" ".join([*args, first, *(b"(%b)" % each for each in others)])


# -- ACL files and serialization


def split_description(line: bytes) -> list[bytes]:
    """Split the output of ``describe`` into arguments, with each selector as one argument.

    If a selector were split at its spaces, a pattern that ends with ``)`` would close it early.
    """
    args = line.split()
    root, *selectors = b" ".join(args[2:]).split(b" (")
    return [*args[:2], *root.split(), *(b"(" + each for each in selectors)]


def parse_file(
    text: bytes, path: str, split: Callable[[bytes], list[bytes]] = bytes.split
) -> dict[bytes, User]:
    """Parse a Redis ``aclfile``, or raise ``RuleError`` with the path and line number."""
    users: dict[bytes, User] = {}
    for number, line in enumerate(text.splitlines(), 1):
        args = split(line)
        if not args or args[0].startswith(b"#"):
            continue
        try:
            if args[0] != b"user" or len(args) < 2:
                raise RuleError("should start with user keyword followed by the username")
            check_name(args[1])
            if args[1] in users:
                raise RuleError(f"Duplicate user '{args[1].decode(errors='replace')}' found")
            users[args[1]] = with_rules(User(args[1]), args[2:], confidential=True)
        except RuleError as error:
            raise RuleError(f"{path}:{number}: {error}") from None
    return users


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_all: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode: Final[Callable[[bytes], User]] = msgspec.msgpack.Decoder(User).decode


def pack(user: User) -> bytes:
    """Serialize a user for the Raft log and for peer messages."""
    return _encode(user)


@lru_cache(maxsize=4096)
def unpack(packed: bytes) -> User:
    """Deserialize a user. The cache avoids recompiling the patterns of unchanged users."""
    return _decode(packed)


def pack_all(users: Mapping[bytes, User]) -> bytes:
    """Serialize a user table. A table without users is empty, like that of a new cluster."""
    return _encode([users[name] for name in sorted(users)]) if users else b""


def unpack_all(value: bytes) -> dict[bytes, User]:
    users = (unpack(bytes(each)) for each in (_decode_all(value) if value else ()))
    return {user.name: user for user in users}
