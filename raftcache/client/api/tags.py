"""Invalidation by tag, built from ordinary keys.

A *tag* is a key whose value is a random *token*, and an invalidation deletes that key. A result is
stored with the tokens of its tags, and is *current* while all of them match. Three rules ensure
that no call receives a result that read its source before an earlier invalidation:

- A computation reads a token before it reads the data that the tag covers.
- A token is written at most once, so it never matches again after a deletion, an eviction or an
  expiration.
- Every call that returns a stored result compares its tokens in linearizable reads of its own. The
  reads need not form a snapshot, because a token that matches has matched all along.

The TTL of a tag therefore affects only the hit ratio. docs/develop/tags.md has the stored format.
"""

import binascii
import contextlib
import string
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Self
lazy import json
lazy from uuid import UUID

from raftcache.client.api.codecs import to_bytes
from raftcache.client.api.operations import Operations
from raftcache.client.api.view import KeyView
from raftcache.client.api.wire import (
    Entry,
    Json,
    batch_request,
    encode_each,
    encode_operation,
    error_of,
    ttl_field,
)
from raftcache.client.errors import (
    InvalidRequest,
    OutcomeUnknown,
    OutOfMemory,
    TooLarge,
    Unavailable,
)
from raftcache.client.routing.request import Retry
from raftcache.client.transport.connection import decode_json
lazy from raftcache.client.api.key_format import KeyFormat
lazy from raftcache.client.near.cache import NearCache

type Tag = str | bytes | int | UUID
type Tags = Tag | Iterable[Tag] | Callable[..., Tag | Iterable[Tag]]
type Tokens = Mapping[str, str]

TAG_PREFIX: Final = b"raftcache:tag:"
TAGGED: Final = b"\xffraftcache:tags\0"
"""Precedes the tokens as one line of JSON, which the encoded result follows."""
MAX_TAGS: Final = 500
"""Tags per result, including discovered and inherited ones. One request can read them all."""
MARGIN_LEASES: Final = 2
"""A tag outlives a result by the computation of that result, and by that of a calling function."""
MAX_ROUNDS: Final = 4
"""Requests to obtain tokens. More than 2 are needed only if other clients change the same tags."""
_TOO_MANY: Final = f"a result can have at most {MAX_TAGS} tags"
_REPEATABLE: Final = "precondition_failed", "date_rejected"
_PLAIN_FIELDS: Final = frozenset((str, int))
"""Types that need none of the checks of ``_Formatter``."""
_NO_TOKENS: Final[Tokens] = {}


def _text(tag: object) -> str:
    if not isinstance(tag, str | bytes):
        if not isinstance(tag, int | UUID):
            kind = type(tag).__name__
            raise TypeError(f"A tag must be str, bytes, int or UUID, not {kind}.")
        tag = format(tag)
    return to_bytes(tag, "tag").decode("utf-8", "surrogateescape")


def texts_of(tags: object) -> list[str]:
    """Return the distinct texts of one tag or of a collection."""
    if isinstance(tags, str | bytes) or not isinstance(tags, Iterable):
        return [_text(tags)]
    return [*dict.fromkeys(map(_text, tags))]


def declared(tags: object) -> list[str]:
    """Like ``texts_of``, for the tags of one result."""
    if len(texts := texts_of(tags)) > MAX_TAGS:
        raise InvalidRequest(f"There are {len(texts)} tags, but {_TOO_MANY}. Use broader tags.")
    return texts


def _name(tag: str) -> bytes:
    return TAG_PREFIX + tag.encode("utf-8", "surrogateescape")


def _token(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape")


class _Formatter(string.Formatter):
    """Formats like an f-string, but rejects a field whose text no writer would reproduce."""

    def format_field(self, value: Any, format_spec: str) -> str:
        text = format(value, format_spec)
        has_address = " at 0x" in text and not isinstance(value, str)
        if has_address or isinstance(value, list | tuple | set | frozenset | dict):
            raise TypeError("A field of a tag is a collection, or has no stable text.")
        return text


def tag_format(tags: Tags, key_format: KeyFormat) -> Callable[[Any, Any], list[str]] | None:
    """Return the function from a call's ``args`` and ``kwargs`` to its tags, if it has any."""
    if callable(tags):
        return lambda args, kwargs: declared(key_format.call(tags, args, kwargs))
    formatter = _Formatter()
    templates = declared(tags)
    fields = [x for each in templates for _, x, _, _ in formatter.parse(each) if x is not None]
    for field in fields:
        if not key_format.has_field(field):
            raise TypeError(f"The field {{{field}}} of a tag is not a parameter name.")

    def format_tags(args: Any, kwargs: Any) -> list[str]:
        arguments = key_format.bind(args, kwargs)
        if _PLAIN_FIELDS.issuperset(map(type, map(arguments.get, fields))):
            texts = [each.format_map(arguments) for each in templates]
            if all(map(str.isascii, texts)):
                return [*dict.fromkeys(texts)]
        return texts_of([formatter.vformat(each, (), arguments) for each in templates])

    return format_tags if templates else None


# -- stored results


class Tagged(NamedTuple):
    """An encoded result, and the token of each of its tags."""

    tokens: Tokens
    data: bytes

    def pack(self) -> bytes:
        """Return the value to store. Without tags, that is ``data``, unless it has the marker."""
        if not self.tokens and not self.data.startswith(TAGGED):
            return self.data
        header = json.dumps(self.tokens, separators=(",", ":")).encode()
        return b"%b%b\n%b" % (TAGGED, header, self.data)

    @classmethod
    def unpack(cls, value: bytes, tags: Iterable[str] = ()) -> Self | None:
        """Return None if the stored ``value`` is malformed, or lacks one of ``tags``."""
        if not value.startswith(TAGGED):
            return None if tags else cls(_NO_TOKENS, value)
        header, _, data = value.partition(b"\n")
        try:
            tokens = decode_json(header[len(TAGGED) :])
            # Another client may have written it.
            is_valid = all(_name(tag) and type(token) is str for tag, token in tokens.items())
        except ValueError, AttributeError, RecursionError:
            return None
        is_complete = tokens.keys() >= {*tags}
        return cls(tokens, data) if is_valid and is_complete and len(tokens) <= MAX_TAGS else None

    def matches(self, tokens: Tokens) -> bool:
        return self.tokens.items() <= tokens.items()

    def matches_copies(self, near: NearCache) -> bool:
        """Return whether the near cache alone shows that the result is current."""
        for tag, token in self.tokens.items():
            copy = near.get(_name(tag))
            if copy is None or copy.value is None or _token(copy.value) != token:
                return False
        return True

    async def is_current(self, keys: KeyView[Any], seen: Tokens) -> bool:
        """Compare the tokens with those that this call has ``seen``, and read the other tags.

        A tag that differs is read again, because its first read may have preceded the fill.
        """
        unconfirmed = [tag for tag, token in self.tokens.items() if seen.get(tag) != token]
        return not unconfirmed or self.matches({**seen, **await read_tokens(keys, unconfirmed)})


async def read_tokens(keys: KeyView[Any], tags: Collection[str]) -> Tokens:
    """Return the tokens of the tags that exist, from the near cache or in one request."""
    values, _ = await keys.read_many([*map(_name, tags)])
    return {tag: _token(values[name]) for tag in tags if (name := _name(tag)) in values}


async def read_with_tokens(
    keys: KeyView[Any], name: bytes, tags: Collection[str]
) -> tuple[Entry[bytes] | None, Tokens]:
    """Read a result and the tokens of ``tags`` in one request."""
    names = [name, *map(_name, tags)]
    listener = keys.dispatcher.near
    if listener is not None and await listener.holder_for(keys.driver, name):
        values, _ = await keys.read_many(names)
        # The version and the TTL come from the new copy.
        entry = await keys.read(name, counts=False) if name in values else None
        return entry, {x: _token(values[_name(x)]) for x in tags if _name(x) in values}
    entry, *entries = await _write_and_read(keys, [], names)
    return entry, _tokens_of(tags, entries)


def _tokens_of(tags: Iterable[str], entries: Iterable[Entry[bytes] | None]) -> Tokens:
    return {tag: _token(entry.value) for tag, entry in zip(tags, entries, strict=True) if entry}


async def _write_and_read(
    keys: KeyView[Any], writes: list[bytes], names: list[bytes]
) -> list[Entry[bytes] | None]:
    """Apply conditional ``writes`` at most once, and then read ``names`` in the same request."""
    retry = Retry.WITH_KEY if writes else Retry.READ
    request = batch_request(retry, writes + encode_each(b"get", names), names[0])
    results = (await keys.send(request.named("get_tags"))).json()["results"]
    for result in results:
        if (
            result["code"] != 200
            and result["status"] not in _REPEATABLE
            and (error := error_of(result))
        ):
            raise error
    return [*map(_entry_of, results[len(writes) :])]


def _entry_of(result: Json) -> Entry[bytes] | None:
    if result["code"] == 404:
        return None
    ttl = result["ttl_ms"] / 1000 if "ttl_ms" in result else None
    return Entry(binascii.a2b_base64(result["value_base64"]), result["version"], ttl)


async def invalidate(keys: KeyView[Any], tags: Iterable[Tag]) -> None:
    root = KeyView[bytes](keys.dispatcher, keys.driver).narrow(TAG_PREFIX)
    await Operations(root).delete_many(texts_of(tags))


# -- computations

_innermost: Final[ContextVar[Computation | None]] = ContextVar("raftcache.tags", default=None)


class Computation:
    """The tokens for one result. As a context manager, it collects those of the code within.

    Each token also goes to the enclosing computations at once, because a function may catch the
    exception of an inner call, and return a result that depends on what that call has read.
    """

    def __init__(self, keys: KeyView[Any], lease_ms: int) -> None:
        self.keys = keys
        self._lease_ms = lease_ms
        self.parent = _innermost.get()
        self.tokens: dict[str, str] = {}
        self.renewed: set[str] = set()
        """The tags that are known to outlive this result."""
        self.is_running = True
        self.is_storable = True
        self.problem = ""
        """Why the result is not storable, if the application can change that."""

    def __enter__(self) -> None:
        self._previous = _innermost.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_running = False  # a task that the function has started may continue
        with contextlib.suppress(ValueError):  # the garbage collector closes it in another context
            _innermost.reset(self._previous)

    def record(self, tokens: Tokens) -> None:
        for tag, token in tokens.items():
            if self.tokens.setdefault(tag, token) != token:  # it was invalidated in between
                self.is_storable = False
        if len(self.tokens) > MAX_TAGS:
            self.is_storable = False
            self.problem = _TOO_MANY

    async def obtain(self, keys: KeyView[Any], tags: Collection[str], create: bool) -> Tokens:
        """Return the tokens of the tags that exist, after extending any TTL that is too short."""
        ttl_ms = self.keys.ttl_ms
        needed_ms = ttl_ms + MARGIN_LEASES * self._lease_ms
        # With the surplus, a tag that many results share is written only once per lease.
        lifetime = ttl_field(needed_ms + self._lease_ms if ttl_ms else 0)
        names = [*map(_name, tags)]
        writes: list[bytes] = []
        for _ in range(MAX_ROUNDS):
            entries = await _write_and_read(keys, writes, names)
            writes = []
            for name, entry in zip(names, entries, strict=True):
                if entry is None and create:
                    token = keys.driver.urandom(16).hex().encode()
                    fields = b',"value":"%b","if_absent":true' % token
                    writes.append(encode_operation(b"set", name, fields + lifetime))
                elif entry and entry.ttl is not None and not ttl_ms:
                    writes.append(encode_operation(b"expire", name, b',"ttl":"never"'))
                elif entry and entry.ttl is not None and entry.ttl * 1000 < needed_ms:
                    # The condition preserves a longer TTL that another client has just set.
                    fields = b',"if_version":%d' % entry.version
                    writes.append(encode_operation(b"expire", name, fields + lifetime))
            if not writes:
                break
        return _tokens_of(tags, entries)

    async def finish(self, data: bytes) -> bytes | None:
        """Return the value to store for the encoded result, or None if it must not be stored."""
        result = Tagged(self.tokens.copy(), data)
        inherited = {x: token for x, token in result.tokens.items() if x not in self.renewed}
        if self.is_storable and inherited:
            try:
                self.is_storable = await self.obtain(self.keys, inherited, False) == inherited
            except Unavailable, OutcomeUnknown, OutOfMemory, TooLarge:
                return None
        return result.pack() if self.is_storable else None


def _collecting() -> Iterator[Computation]:
    """Yield the computations around the caller that still need tokens, from the inside out."""
    computation = _innermost.get()
    while computation is not None:
        if computation.is_running and computation.is_storable:
            yield computation
        computation = computation.parent


def inherit(tokens: Tokens) -> None:
    for computation in _collecting():
        computation.record(tokens)


def forgo(problem: str = "") -> None:
    """Keep the computations around the caller from being stored, because a token is missing."""
    for computation in _collecting():
        computation.is_storable = False
        computation.problem = problem


async def add(keys: KeyView[Any], tags: Iterable[Tag]) -> None:
    """Obtain the tokens of ``tags`` for the computations around the caller, if there are any."""
    try:
        texts = texts_of(tags)
        if (computation := next(_collecting(), None)) is None:
            return
        wanted = [tag for tag in texts if tag not in computation.tokens]
        if len(computation.tokens) + len(wanted) > MAX_TAGS:
            forgo(_TOO_MANY)
        elif wanted:
            own_keys = computation.keys.using(keys.driver)
            tokens = await computation.obtain(own_keys, wanted, True)
            computation.renewed.update(tokens)
            inherit(tokens)
            if len(tokens) < len(wanted):
                forgo()
    except Unavailable, OutcomeUnknown:
        forgo()
    except OutOfMemory, TooLarge:
        forgo("a tag is too long, or the cluster has no room for it")
    except BaseException:
        forgo()  # the function may catch the exception and read the data
        raise
