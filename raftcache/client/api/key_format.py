"""The keys of a cached function. Different values of the fields give different keys.

A field has one of two forms, so a key can be parsed from left to right in only one way:

- The *plain* form is that of ``str.format``. It is used if no other value has the same plain form,
  and it ends at the first occurrence of the text before the next field.
- The *exact* form starts with a quote or a bracket, unlike any plain form, and ends at its match.

Both are the same in every process, because ``invalidate`` must find the key. It also deletes the
key's *variants*, because an ID often reaches a reader as ``"7"`` and a writer as ``7``.

- An enum, a ``Decimal`` or a path has the plain form only if the parameter's annotation names its
  type, which must be defined before the function.
- A dataclass, a Pydantic model or a ``SecretStr`` appears as a digest of its contents. A field that
  was set to its default counts as unset.
- A time with a named zone or with ``fold=1`` has its own key, because noon in Denver differs from
  noon in Phoenix.
- A format spec never merges unequal values, such as 1.001 and 1.002 in ``{price:.2f}``.
- The end of a long key is replaced by a digest.

Two templates can produce the same key, as ``user:{name}`` and ``user:{name}:posts`` do. Among the
cached functions of a process, only the template with the most literal text may use such a key.
"""

import _string  # type: ignore[import-not-found]
import fnmatch
import functools
import glob
import hashlib
import inspect
import itertools
import re
import string
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, EnumType, Flag
from ipaddress import IPv4Address, IPv6Address
from pathlib import PurePath
from types import BuiltinFunctionType, NoneType
from typing import Any, Final
from uuid import UUID
from weakref import WeakSet
from zoneinfo import ZoneInfo

from raftcache.client.api.codecs import to_bytes
from raftcache.client.api.introspection import (
    alternatives,
    annotation_of,
    public_attributes_of,
    signature_of,
    state_of,
)
from raftcache.client.api.wire import Key
from raftcache.client.transport.drivers import propagate_interruption

MAX_LENGTH: Final = 1024
"""The rest of a longer key is replaced by its digest."""
MAX_VARIANTS: Final = 256
"""Their number is exponential in the number of fields."""
_OPENERS: Final = ("'", '"', "(", "[", "{", "<")
_LITERALS: Final = frozenset((NoneType, bool, int, float, UUID, date, datetime, time))
"""Types that can be recognized by their text."""
_is_literal: Final = re.compile(
    r"None|True|False|nan|-?(inf|(0|[1-9]\d*)(\.\d+)?(e[+-]\d+)?)|\w{8}(-[\da-f]{4}){3}-\w{12}"
    r"|\d{4}-\d\d-\d\d|(\d{4}-\d\d-\d\d )?\d\d:\d\d:\d\d[\d.:+-]*"
).fullmatch
_SCALARS: Final = frozenset((str, bytes, Decimal, timedelta, IPv4Address, IPv6Address))
"""Types whose text identifies a value only if the type is known."""
_is_identifier: Final = re.compile(r"[\w .:+/@-]*").fullmatch
"""Excludes the text of a model, whose contents must not appear in a key."""
_has_surrogate: Final = re.compile("[\ud800-\udfff]").search
_has_address: Final = re.compile(r" at 0x[\da-fA-F]{6,}>").search
_templates: Final[WeakSet[KeyFormat]] = WeakSet()
"""The key templates of this process's cached functions."""


def _digest(data: Key) -> str:
    return hashlib.sha256(ascii(data).encode()).hexdigest()


def _shorten(key: Any) -> Key:
    if len(key) > MAX_LENGTH:
        digest = _digest(key)
        key = key[:MAX_LENGTH] + (digest if isinstance(key, str) else digest.encode())
    return key or "''"


def _is_offset(zone: tzinfo) -> bool:
    """Return whether ``zone`` is only a UTC offset, without rules or a name of its own."""
    if (offset := zone.utcoffset(None)) is None:
        return False
    name = str(timezone(offset))
    return str(zone) in (name, name.removeprefix("UTC"))  # Pydantic's class omits the prefix


def _beyond_text(value: Any) -> str:
    """Return what the text of a ``datetime`` or a ``time`` omits: its zone and its fold."""
    if type(value) not in (datetime, time):
        return ""
    fold = " fold=1" if value.fold else ""
    if (zone := value.tzinfo) is None or _is_offset(zone):
        return fold
    if isinstance(zone, ZoneInfo) and zone.key:
        return f" {zone.key!a}{fold}"
    return f" {_digest(_exact([type(zone), state_of(zone)]))}{fold}"


def _beyond_state(value: Any, state: Any) -> dict[str, Any]:
    """Return the public attributes that ``pickle`` omits from ``state``."""
    kind: Any = type(value)
    drops_attributes = kind.__getstate__ is not object.__getstate__ and type(state) is dict
    if drops_attributes or isinstance(value, date | time | timedelta | Decimal):
        return {name: x for name, x in public_attributes_of(value).items() if name not in state}
    return {}


def _has_own_name(member: Enum) -> bool:
    """Return False for a member from ``_missing_``, whose name many values can share."""
    return isinstance(member, Flag) or type(member).__members__.get(member._name_) is member


def _exact(value: Any) -> str:
    """Return a text that identifies ``value`` and its type, or raise an exception."""
    kind: Any = type(value)
    if kind in (str, bytes, int, float, bool, NoneType):
        return ascii(value)
    if kind is list:
        return f"[{', '.join(map(_exact, value))}]"
    if kind is tuple:
        return f"({', '.join(map(_exact, value))}{',' * (len(value) == 1)})"
    if kind is dict:
        return "{" + ", ".join(f"{_exact(x)}: {_exact(value[x])}" for x in value) + "}"
    if kind in (set, frozenset):
        return f"<{kind.__name__} {', '.join(sorted(map(_exact, value)))}>"
    if kind in _LITERALS or kind in _SCALARS or isinstance(value, PurePath):
        return f"<{kind.__name__} {str(value)!a}{_beyond_text(value)}>"
    if isinstance(value, type):  # ``multiprocessing`` renames the main module
        return f"<{value.__module__.replace('__mp_main__', '__main__')}.{value.__qualname__}>"
    if isinstance(value, Enum):
        name = value._name_ if _has_own_name(value) else None
        return f"<{_exact(kind)[1:-1]} {_exact(name or value._value_)}>"
    if kind is BuiltinFunctionType and value.__module__:
        return f"<{value.__module__}.{value.__qualname__}>"
    has_str = kind.__str__ is not object.__str__ and not hasattr(kind, "__pydantic_private__")
    # Reading the state of a lazy collection could execute a query.
    has_repr = kind.__repr__ is not object.__repr__ and not isinstance(value, Iterable)
    text = str(value) if has_str else ""
    if _has_address(text) or not (has_str or has_repr or kind.__eq__ is not object.__eq__):
        raise TypeError("The object has only an identity.")
    state = state_of(value)
    if attributes := _beyond_state(value, state[1]):
        state.append(attributes)
    # The text alone may omit a part of the state, and the state may be a secret.
    return f"<{kind.__name__} {_digest(_exact([kind, text, state]))}>"


def _scalar_type(kinds: list[Any]) -> Any:
    """Return the type that has the plain form instead of ``_LITERALS``, if any."""
    kind = getattr(kinds[0], "__supertype__", kinds[0]) if len(kinds) == 1 else None
    if not isinstance(kind, type):
        return None
    if issubclass(kind, Enum):
        return kind if len({*map(format, kind)}) == len(kind) else None
    if kind.__module__.startswith("pathlib"):
        return type(kind())
    return kind if kind in _SCALARS else None


class _Field:
    """A replacement field. ``suffix`` is the text up to the next one, or to the end."""

    def __init__(self, field: str, spec: str, conversion: str | None) -> None:
        self.parameter, path = _string.formatter_field_name_split(field)
        self.path = [*path]
        self.suffix = ""
        self.is_last = False
        self._spec = spec
        self._is_repr = conversion in ("r", "a")
        self.kinds: list[Any] = []
        """The alternatives of the parameter's annotation, except None."""
        self.declared: Any = None
        self.annotation: Callable[[], Any] = lambda: Any
        """Evaluates the annotation again, because it can name an enum that is defined later."""

    def value(self, arguments: Mapping[str, Any]) -> Any:
        value = arguments[self.parameter]
        for is_attribute, name in self.path:
            value = getattr(value, name) if is_attribute else value[name]
        if type(value) is str or type(value) in _LITERALS:
            return value
        if isinstance(value, Enum) and self.kinds == [type(value.value)] and value == value.value:
            return value.value
        return UUID(int=value.int) if isinstance(value, UUID) else value  # asyncpg has a subclass

    def variants(self, value: Any) -> list[str]:
        """Return the text of ``value``, and then those of its equivalents in other types."""
        if (own := self.format(value)) is None:
            return []
        text = str(value.value if isinstance(value, Enum) else value)
        if type(value) in (NoneType, bool) or not (isinstance(value, str) or _is_identifier(text)):
            return [own]
        values: list[Any] = [str.__str__(text)]
        for parse in int, float, UUID, date.fromisoformat, datetime.fromisoformat:
            try:
                if str(parsed := parse(text)) == text:
                    values.append(parsed)
            except ValueError:
                continue
        for kind in self.kinds if self.kinds != [Any] else alternatives(self.annotation()):
            members: Any = kind if isinstance(kind, EnumType) else ()
            values += [x for x in members if str(x.value) == text]
        texts = [own, *map(self.format, values)]
        if self.declared not in (None, type(value)):
            texts.append(text + self.suffix)
        return [*dict.fromkeys(x for x in texts if x is not None)]

    def format(self, value: Any) -> str | None:
        """Return the text with the suffix, or None if ``value`` has no stable text."""
        try:
            if (plain := self._plain(value)) is not None:
                text = plain + self.suffix
                ends = self.is_last or (self.suffix and text.find(self.suffix) == len(plain))
                is_encodable = plain.isascii() or not _has_surrogate(plain)
                if ends and is_encodable and not text.startswith(_OPENERS):
                    return text
            text = _exact(value)
        except Exception as error:
            propagate_interruption(error)
            return None
        return (text if text.startswith(_OPENERS) else f"<{text}>") + self.suffix

    @property
    def pattern(self) -> str:
        """A glob that matches this field and its suffix. An ``int`` parameter may be None."""
        is_number = self.kinds == [int] and not self._spec
        return ("[-0-9N]*" if is_number else "*") + glob.escape(self.suffix)

    def _plain(self, value: Any) -> str | None:
        kind = type(value)
        if kind is int and self.declared is None and not self._spec:
            return str(value)
        if kind in (datetime, time) and _beyond_text(value):
            return None
        if self._spec:
            try:
                parsed = self._parse(text := format(value, self._spec))
            except ValueError, TypeError, ArithmeticError, re.error:
                return None
            is_same = type(parsed) is kind and parsed == value
            drops_sign = is_same and value == 0 and str(value)[0] == "-" and "-" not in text
            return text if is_same and not drops_sign else None
        if self.declared is None or value is None or self._is_repr:
            is_text = kind is str and not self._is_repr and not _is_literal(value)
            return str(value) if is_text or kind in _LITERALS else None
        if kind is not self.declared or (text := format(value)) == "None":
            return None
        is_shared = isinstance(value, Enum) and not _has_own_name(value)
        return None if is_shared and text != str(value._value_) else text

    def _parse(self, text: str) -> object:
        """Return the only value that may have ``text`` as its plain form under the format spec."""
        spec = self._spec
        if "%" in spec[:-1]:
            moment = datetime.strptime(text, spec)
            return moment if "%H" in spec else moment.date()
        if self.declared is str or spec[-1] == "s":
            return str.__str__(text)  # ``format`` can return an instance of a subclass
        text = text.replace(",", "")
        if spec[-1] in "eEfFgG":
            return Decimal(text) if self.declared is Decimal else float(text)
        return int(text, {"b": 2, "o": 8, "x": 16, "X": 16}.get(spec[-1], 10))


class KeyFormat:
    """The ``key`` argument of ``cached``. ``scope`` has the local names for annotations."""

    def __init__(
        self, key: str | Callable[..., Key], function: Callable[..., Any], scope: Mapping[str, Any]
    ) -> None:
        if not key or not (isinstance(key, str) or callable(key)):
            raise TypeError(f"The key must be a format string or a function, not {key!r}.")
        self._function = None if isinstance(key, str) else key
        self._signature = signature_of(function)
        parameters = self._signature.parameters
        self._names = [*parameters]
        self._is_simple = all(x.kind is x.POSITIONAL_OR_KEYWORD for x in parameters.values())
        self._defaults = {
            x.name: x.default for x in parameters.values() if x.default is not x.empty
        }
        self._prefix = ""
        self._fields = list[_Field]()
        for text, name, spec, conversion in string.Formatter().parse(
            key if isinstance(key, str) else ""
        ):
            if self._fields:
                self._fields[-1].suffix += text
            else:
                self._prefix += text
            if name is None:
                continue
            self._fields.append(field := _Field(name, spec or "", conversion))
            if field.parameter not in parameters:
                raise TypeError(f"The field {{{name}}} of the key is not a parameter name.")
            if "{" in (spec or ""):
                raise TypeError(f"The field {{{name}}} contains another. Use a key function.")
            if not field.path:
                kinds = alternatives(annotation_of(function, name, scope))
                field.kinds = [x for x in kinds if x is not NoneType]
                field.declared = _scalar_type(field.kinds)
                field.annotation = functools.cache(
                    functools.partial(annotation_of, function, name, {})
                )
        if self._fields:
            self._fields[-1].is_last = True
        self._namespace = ""
        self.literals: list[str] = []
        self._rivals: WeakSet[KeyFormat] | None = None
        """The templates that take precedence if they can produce the same key."""

    def register(self, namespace: bytes) -> None:
        """Compare a template, within its namespace's prefix, with those of other functions."""
        if self._function is not None:
            return
        self._namespace = namespace.decode("utf-8", "surrogateescape")
        self.literals = [self._namespace + self._prefix, *(x.suffix for x in self._fields)]
        _templates.add(self)
        for other in [*_templates]:
            self.yield_to(other)
            other.yield_to(self)

    def yield_to(self, other: KeyFormat) -> None:
        ours, theirs = self.literals, other.literals
        starts_alike = ours[0].startswith(theirs[0]) or theirs[0].startswith(ours[0])
        ends_alike = ours[-1].endswith(theirs[-1]) or theirs[-1].endswith(ours[-1])
        is_longer = len("".join(ours)) > len("".join(theirs))
        if starts_alike and ends_alike and ours != theirs and not is_longer:
            self._rivals = WeakSet([*(self._rivals or ()), other])

    @functools.cached_property
    def can_produce(self) -> Callable[[str], object]:
        pattern = glob.escape(self.literals[0]) + "".join(x.pattern for x in self._fields)
        return re.compile(fnmatch.translate(pattern)).match

    def has_field(self, field: str) -> bool:
        """Return whether a replacement field, such as ``user.id``, starts with a parameter."""
        return _string.formatter_field_name_split(field)[0] in self._names

    def call(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Call ``function`` with all arguments, including defaults, by position where possible."""
        bound = inspect.BoundArguments(self._signature, self.bind(args, kwargs))
        return function(*bound.args, **bound.kwargs)

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the arguments by name, regardless of how they were passed."""
        if self._is_simple:  # ``Signature.bind`` takes longer than the rest of a near cache hit
            if not kwargs and len(args) == len(self._names):
                return dict(zip(self._names, args))  # noqa: B905 - the keyword doubles the cost
            passed = dict(zip(self._names, args, strict=False), **kwargs)
            found = self._defaults | passed
            if len(passed) == len(args) + len(kwargs) and found.keys() == {*self._names}:
                return found
        bound = self._signature.bind(*args, **dict(sorted(kwargs.items())))
        bound.apply_defaults()
        return bound.arguments

    def key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key | None:
        """Return the key of a call, or None if it has no stable text or belongs to a rival."""
        arguments = self.bind(args, kwargs) if self._function is None else {}
        key: Any = self._prefix
        for field in self._fields:
            if (text := field.format(field.value(arguments))) is None:
                return None
            key += text
        if self._rivals is not None:
            for rival in self._rivals:
                if rival.can_produce(self._namespace + key):
                    return None
        if self._function is not None:
            key = self.call(self._function, args, kwargs)
            if _has_address(to_bytes(key, "key").decode("latin-1")):
                return None
        return _shorten(key)

    def variants(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Key]:
        """Return the keys to invalidate, starting with that of the call."""
        if self._function is not None:
            return [] if (key := self.key(args, kwargs)) is None else [key]
        arguments = self.bind(args, kwargs)
        texts = itertools.product(*(x.variants(x.value(arguments)) for x in self._fields))
        return [_shorten(self._prefix + "".join(x)) for x in itertools.islice(texts, MAX_VARIANTS)]
