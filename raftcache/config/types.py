"""Value types of settings: their syntax, validation and error descriptions."""

import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field
from pydantic.fields import FieldInfo
from pydantic_settings import NoDecode

from raftcache.common.credential_format import CredentialError, is_comment, parse_credentials
from raftcache.common.units import format_duration, format_size, parse_duration, parse_size

MAX_DURATION_S: Final = 36_500 * 86_400
MAX_SIZE: Final = 1024**5
MAX_INTEGER: Final = 2**40
"""Bounds on every setting of a type, so that derived values fit in 64 bits."""

_HOST_NAME: Final = r"\*|\.?[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*"
IDENTIFIER: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"


@dataclass(frozen=True, slots=True)
class ValueSyntax:
    """A placeholder for ``--help``, and the noun phrase that follows "expected" in errors."""

    metavar: str
    expected: str


def _address(value: object) -> str:
    if not isinstance(value, str):
        raise ValueError("expected a string")
    host, port = split_address(value)
    host.encode("idna")  # rejects empty and overlong labels
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@lru_cache(maxsize=1024)  # every peer repeats each membership list
def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[ipv6]:port``, or raise ``ValueError``."""
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|(\w[\w.-]*)):([0-9]{1,5})", address)
    if match is None or not 1 <= int(match[3]) <= 65535:
        raise ValueError("invalid address")
    return match[1] or match[2], int(match[3])


class Bind(NamedTuple):
    """An address on which the node listens for clients.

    ``scheme`` is ``plain``, ``tls`` or ``unix``, for which ``host`` is the path. It is empty for a
    bare ``HOST:PORT``, which replaces the listener on the node's advertised address.
    """

    scheme: str
    host: str
    port: int = 0

    def __str__(self) -> str:
        if self.scheme == "unix":
            return f"unix:{self.host}"
        return f"{self.scheme}://" * bool(self.scheme) + self.address

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def split_binds(text: str | None) -> list[Bind]:
    """Parse a setting such as ``http_bind`` into listeners, or raise ``ValueError``."""
    return [_bind(part.strip()) for part in text.split(",")] if text else []


def _bind(text: str) -> Bind:
    if unix := re.fullmatch(r"unix:(?://)?(.*\D.*)|(/.+)", text):
        return Bind("unix", unix[1] or unix[2])
    scheme, _, address = text.rpartition("://")
    if scheme not in ("", "plain", "tls"):
        raise ValueError("unknown scheme")
    return Bind(scheme, *split_address(_address(address)))


def _binds(value: object) -> object:
    if value is None:
        return None
    return ",".join(str(_bind(_text(part).strip())) for part in _parts(value))


def _mode(value: object) -> object:
    """Validate octal file permissions, which TOML may give as a number."""
    if not re.fullmatch(r"0?[0-7]{3}", text := _text(value)):
        raise ValueError("invalid permissions")
    if text[-3] in "145":  # TOML's 0o660 and YAML's 0660 both arrive as 432
        raise ExplainedError("the owner could not connect; write the octal digits in quotes")
    return text


def _text(value: object) -> str:
    """Convert a string or number to a string, so that TOML's ``600`` is equivalent to ``"600"``."""
    if isinstance(value, bool) or not isinstance(value, (str, int, float)):
        raise ValueError("expected a string or a number")
    return str(value)


def _duration(value: object) -> object:
    return value if isinstance(value, float) else parse_duration(_text(value))


def _size(value: object) -> object:
    return value if type(value) is int else parse_size(_text(value))


def _integer(value: object) -> object:
    if isinstance(value, bool):
        raise ValueError("expected a number")
    return value


class ExplainedError(ValueError):
    """A value is invalid for a reason that the description of its type does not give."""


def _at_most(maximum: int, kind: ValueSyntax | None = None) -> AfterValidator:
    def check(value: float) -> float:
        if value > maximum:
            raise ExplainedError(f"no setting can exceed {format_value(kind, maximum)}")
        return value

    return AfterValidator(check)


def credentials_of(min_length: int) -> AfterValidator:
    """Require at least one credential, and ``min_length`` bytes in each."""

    def check(value: str | None) -> str | None:
        if value is None:
            return None
        try:
            found = parse_credentials(value, "value")
        except CredentialError as error:
            raise ExplainedError(str(error).replace("value:", "line ", 1)) from None
        if min(map(len, found), default=0) < min_length:
            raise ValueError("too short")
        if is_comment(found[0].decode(errors="replace")):
            raise ExplainedError("the value is a comment; use one that does not start with #")
        return value

    return AfterValidator(check)


def split_addresses(text: str) -> dict[str, str]:
    """Parse ``peer/http/resp/memcached`` into addresses by protocol. The last two are optional."""
    peer, http, resp, memcached = (part.strip() for part in [*text.split("/", 3), "", "", ""][:4])
    optional = {"resp": resp, "memcached": memcached}
    return {"peer": peer, "http": http} | {name: each for name, each in optional.items() if each}


def _addresses(value: object) -> object:
    if value is not None:
        for address in split_addresses(_text(value)).values():
            _address(address)
    return value


def _members(value: object) -> object:
    """Parse ``n1=host:peer/host:http,n2=...``. Return any other type of value unchanged."""
    if not isinstance(value, str):
        return value
    members = []
    for part in filter(None, (part.strip() for part in value.split(","))):
        identifier, _, addresses = part.partition("=")
        members.append({"id": identifier.strip()} | split_addresses(addresses))
    if not members:
        raise ValueError("no members")
    return members


def _parts(value: object) -> tuple[object, ...]:
    """Return the items of a comma-separated string or of a TOML list."""
    parts = value.split(",") if isinstance(value, str) else value
    if not isinstance(parts, (list, tuple)):
        raise ValueError("expected a string or a list")
    return tuple(parts)


def _path(value: object) -> object:
    """Reject an empty path, which ``Path`` treats as the current directory, and control characters.

    An environment file with CRLF line endings would otherwise select another directory.
    """
    if value == "" or re.search(r"[\0-\x1f]", str(value)):
        raise ValueError("invalid path")
    return value


def _peer_names(value: object) -> tuple[str, ...]:
    """Parse a list of node ids, in which ``*`` matches any characters."""
    names = tuple(name for part in _parts(value) if (name := _text(part).strip()))
    if not all(re.fullmatch(r"[\w.*-]+", name, re.ASCII) for name in names):
        raise ValueError("invalid node id")
    return names


def _names(value: object) -> object:
    names = tuple(name for part in _parts(value) if (name := _text(part).strip()))
    if not all(re.fullmatch(_HOST_NAME, name) for name in names):
        raise ValueError("invalid host name")
    return names


def _prefix_list(value: object) -> tuple[str, ...]:
    """Split a list of prefixes or patterns, and reject items that are evidently list syntax."""
    parts = () if value == "" else _parts(value)
    items = [part.strip() for part in parts if isinstance(part, str)]
    if "" in items or len(items) < len(parts) or len(parts) > MAX_PREFIXES:
        raise ValueError("invalid prefixes")
    if isinstance(value, str) and re.fullmatch(r"\s*\[.*\]\s*", value, re.DOTALL):
        raise ExplainedError("omit the brackets, except around a TOML array")
    # In an array, a separator may be part of a prefix, as in "my app:", but not after a delimiter.
    separator = r"[\s;].|[\W_][|\uff0c]" if isinstance(value, str) else r"[\W_][\s,;|\uff0c]"
    for item in items:
        if item[0] in _QUOTES or item[-1] in _QUOTES:
            raise ExplainedError(f"remove the quotes from {item!r}")
        if re.search(separator, item):
            raise ExplainedError(
                f'{item!r} looks like several prefixes; write a:,b: or ["a:", "b:"]'
            )
        if not item.isprintable():
            raise ExplainedError(f"{item!r} has an invisible character")
    return tuple(dict.fromkeys(items))


def _prefixes(value: object) -> tuple[str, ...]:
    """Parse a list of key prefixes, each with an optional trailing ``*``."""
    items = _prefix_list(value)
    for item in items:
        if item == "*":
            raise ExplainedError("* is the empty prefix, which matches every key")
        if re.search(r"\*.|^\^|:\.\*$|(^~|\?|\[).*\*$", item):
            raise ExplainedError(f"{item!r} is a pattern; only a trailing * is supported")
    return tuple(dict.fromkeys(item.removesuffix("*") for item in items))


def _patterns(value: object) -> tuple[str, ...]:
    """Parse ``colocate_prefixes``. ``ColocationRules`` defines what the patterns match.

    To those rules, which clusters store, a trailing ``*`` means that keys are not colocated. That
    has an effect only as an exception to a later, shorter pattern. Any other marks a prefix, and is
    removed here.
    """
    patterns = _prefix_list(value)
    if not all(re.fullmatch(r"[^*]{2,}(\*[^*]+)*\*?", each) for each in patterns):
        raise ValueError("invalid pattern")
    if any(len(each) > MAX_PATTERN_LENGTH for each in patterns):
        raise ValueError("pattern too long")
    heads = [each.partition("*")[0] for each in patterns]
    rules = []
    for index, pattern in enumerate(patterns):
        is_exception = heads[index][:-1].startswith(tuple(heads[index + 1 :]))
        rules.append(pattern if is_exception else pattern.removesuffix("*"))
    return tuple(dict.fromkeys(rules))


POLICY_ALIASES: Final = {
    "lfu": "cache-s3fifo",
    "random": "cache-lru",
    "cache-lfu": "cache-s3fifo",
    "cache-random": "cache-lru",
    "allkeys-lfu": "allkeys-s3fifo",
    "allkeys-random": "allkeys-lru",
    "volatile-lfu": "volatile-s3fifo",
    "volatile-random": "volatile-lru",
    "volatile-ttl": "volatile-lru",
}
"""The policy that replaces each name with one of Redis's other algorithms."""


def effective_policy(value: object) -> str:
    """Resolve an alias or a name without a scope. An invalid name is returned unchanged."""
    name = _text(value)
    return f"cache-{name}" if name in ("lru", "s3fifo") else POLICY_ALIASES.get(name, name)


def event_flags(value: object) -> str:
    """Validate ``notify-keyspace-events`` flags and return them in Redis's canonical form."""
    letters = {*_text(value).replace("A", _ALL_EVENTS)}
    if "m" in letters:
        raise ValueError("key-miss events (m) are not supported")
    if not letters <= {*_ALL_EVENTS, *"nKE"}:
        raise ValueError("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    return "".join(x for x in f"{_ALL_EVENTS}nKE" if x in letters).replace(_ALL_EVENTS, "A")


_QUOTES: Final = "\"'`\u2018\u2019\u201c\u201d"
_ALL_EVENTS: Final = "g$lshzxetd"
MAX_PREFIXES: Final = 64
LOCK_PREFIX: Final = "lock:"
"""Keys with this prefix are never evicted or near-cached, whatever the settings."""
MAX_PATTERN_LENGTH: Final = 64
ADDRESS: Final = ValueSyntax("HOST:PORT", "an address such as 10.0.0.1:7001 or [::1]:7001")
BINDS: Final = ValueSyntax(
    "ADDRESSES",
    "an address such as 10.0.0.1:7001 or [::1]:7001, plain://HOST:PORT, tls://HOST:PORT or"
    " unix:/PATH, or several, separated by commas",
)
DURATION: Final = ValueSyntax("DURATION", "a duration such as 200ms, 5s, 10m or 1h")
SIZE: Final = ValueSyntax("SIZE", "a size such as 64mb, 1gb or a number of bytes")
MEMBERS: Final = ValueSyntax(
    "MEMBERS",
    "a comma-separated list of id=peer-host:port/http-host:port, each optionally followed by"
    " /redis-host:port and /memcached-host:port",
)
ADDRESSES: Final = ValueSyntax(
    "ADDRESSES",
    "peer-host:port/http-host:port, optionally followed by /redis-host:port and"
    " /memcached-host:port",
)
NAMES: Final = ValueSyntax(
    "NAMES", "names such as cache.example.com, .example.com or *, separated by commas"
)
PEER_NAMES: Final = ValueSyntax("IDS", "node ids such as n4 or cache-*, separated by commas")
PREFIXES: Final = ValueSyntax(
    "PREFIXES",
    f"at most {MAX_PREFIXES} non-empty key prefixes, such as rate:,flag:",
)
PATTERNS: Final = ValueSyntax(
    "PATTERNS",
    f"at most {MAX_PREFIXES} key prefix patterns, such as rq:,bull:*: (each must have 2 to"
    f" {MAX_PATTERN_LENGTH} characters, must start with two characters other than *, and must not"
    " contain **)",
)
NODE: Final = ValueSyntax("ID", "1 to 63 letters, digits, dots, dashes and underscores")

Identifier = Annotated[str, Field(pattern=f"^{IDENTIFIER}$"), NODE]
Address = Annotated[str, BeforeValidator(_address), ADDRESS]
OptionalAddress = Annotated[Address | None, ADDRESS]
Binds = Annotated[str | None, BeforeValidator(_binds), BINDS]
Addresses = Annotated[str | None, BeforeValidator(_addresses), ADDRESSES]
Zone = Annotated[
    str | None,
    Field(pattern=r"^([A-Za-z0-9._:-]{0,253}/)?[A-Za-z0-9._:-]{1,253}$"),
    ValueSyntax(
        "NAME", "ZONE or ZONE/HOST, in letters, digits, dots, colons, dashes and underscores"
    ),
]
Duration = Annotated[
    float,
    BeforeValidator(_duration),
    Field(allow_inf_nan=False),
    _at_most(MAX_DURATION_S, DURATION),
    DURATION,
]
"""A duration in seconds."""
Size = Annotated[int, BeforeValidator(_size), _at_most(MAX_SIZE, SIZE), SIZE]
"""A size in bytes."""
Integer = Annotated[
    int, BeforeValidator(_integer), _at_most(MAX_INTEGER), ValueSyntax("N", "an integer")
]
Events = Annotated[
    str,
    BeforeValidator(event_flags),
    ValueSyntax("LETTERS", "any combination of the flags KEAg$lshzxetdn"),
]
Boolean = Annotated[bool, ValueSyntax("", "true or false")]
Url = Annotated[
    str | None,
    Field(pattern="^https?://[^@\\s]+$"),
    ValueSyntax("URL", "a URL such as http://localhost:4318"),
]
Directory = Annotated[Path | None, BeforeValidator(_path), ValueSyntax("DIR", "a directory")]
File = Annotated[Path | None, BeforeValidator(_path), ValueSyntax("FILE", "a file path")]
Mode = Annotated[str, BeforeValidator(_mode), ValueSyntax("MODE", "octal permissions such as 660")]


class Member(BaseModel, frozen=True, extra="forbid"):
    """A cluster member with its peer and client addresses.

    ``resp`` and ``memcached`` are None if the member does not serve that protocol.
    """

    id: Identifier
    peer: Address
    http: Address
    resp: OptionalAddress = None
    memcached: OptionalAddress = None


Members = Annotated[tuple[Member, ...], NoDecode, BeforeValidator(_members), MEMBERS]

HostNames = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_names), NAMES]
PeerNames = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_peer_names), PEER_NAMES]
Prefixes = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_prefixes), PREFIXES]
Patterns = Annotated[tuple[str, ...], NoDecode, BeforeValidator(_patterns), PATTERNS]

_Policy = Literal[
    "cache-lru",
    "cache-s3fifo",
    "allkeys-lru",
    "allkeys-s3fifo",
    "volatile-lru",
    "volatile-s3fifo",
    "noeviction",
]
Policy = Annotated[
    _Policy, BeforeValidator(effective_policy), ValueSyntax("POLICY", "an eviction policy")
]
"""A name from ``cache.keyspace.eviction.RULES``."""
LeaderPlacement = Literal["follow", "spread"]
AuthClients = Literal["no", "optional", "yes"]
ReadMode = Literal["quorum", "lease"]
LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["console", "json", "auto"]


def setting(section: str, description: str, **options: Any) -> Any:
    """Declare a setting.

    Keyword arguments are passed to pydantic's ``Field``, except for these:

    - ``shown_default``: description of a computed default.
    - ``flag``: False if the setting has no command-line flag.
    - ``redis``: the setting's name in Redis, accepted as an alias in the configuration file.
    """
    extra = {"section": section, "shown_default": options.pop("shown_default", None)}
    extra["redis"] = options.pop("redis", None)
    extra["flag"] = options.pop("flag", True)
    return Field(description=description, json_schema_extra=extra, **options)


def syntax_of(field: FieldInfo) -> ValueSyntax | None:
    return next((each for each in field.metadata if isinstance(each, ValueSyntax)), None)


def choices_of(field: FieldInfo) -> tuple[str, ...]:
    """Return the allowed values of a ``Literal`` field, or an empty tuple for other fields."""
    choices = getattr(field.annotation, "__args__", ())
    return choices if all(isinstance(choice, str) for choice in choices) else ()


def format_value(kind: ValueSyntax | None, value: Any) -> str:
    """Format ``value`` in configuration syntax."""
    if kind is SIZE:
        return format_size(value)
    if kind is DURATION:
        return format_duration(round(value * 1000))
    return str(value)
