"""Codecs: adapters for other libraries, the codec of a return annotation, and compression."""

import contextlib
import functools
import operator
import zlib
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, Protocol
lazy import json

lazy from pydantic import TypeAdapter

from raftcache.client.errors import Error
lazy from raftcache.client.api.introspection import (
    attributes_of,
    has_model,
    is_faithful,
    reject_iterators,
)

COMPRESSED: Final = b"\xffraftcache:zlib\0"
"""Precedes a zlib stream (RFC 1950). No text, counter, pickle or MessagePack value starts so."""
MIN_COMPRESSED_BYTES: Final = 1024
MAX_DECOMPRESSED_BYTES: Final = 64 * 1024 * 1024
"""Stops decompression bombs. A larger value is not compressed."""
_JSON: Final = b"\xffraftcache:json\0"
_CHANGED: Final = (
    "The value was not stored, because the codec {}. Common causes are infinity, NaN, a secret,"
    " an excluded or private field, and a type that is not declared. Change the model, or use"
    " another codec."
)


class Codec[V](Protocol):
    """An object or module with `dumps` and `loads`, such as `json` or `pickle`.

    A `codec` argument (`CodecLike`) also accepts `msgspec.json` and `msgspec.msgpack`. If Pydantic
    is installed, it accepts a model, a dataclass, a type such as `list[Model]`, or a `TypeAdapter`.
    With these, a write raises `ValueError` if a read would return a different value.
    """

    def dumps(self, value: V, /) -> bytes | str:
        """Encode a value. A `str` is stored as UTF-8."""

    def loads(self, data: bytes, /) -> V:
        """Decode a stored value."""


class _TypeAdapter[V](Protocol):
    def validate_json(self, data: bytes, /) -> V: ...


class _Msgspec[V](Protocol):
    def decode(self, data: bytes, /) -> V: ...


type CodecLike[V] = Codec[V] | _TypeAdapter[V] | _Msgspec[V] | type[V]


class Trusted:
    """Marks a codec whose output ``get_or_compute`` does not check, and whose errors it raises."""


def to_bytes(data: object, name: str) -> bytes:
    """Convert a key, a prefix or a value to bytes. ``name`` appears in the ``TypeError``."""
    if isinstance(data, str):
        return data.encode("utf-8", "surrogateescape")
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    hint = " Use a codec, such as namespace(codec=json)." if name == "value" else ""
    raise TypeError(f"A {name} must be str or bytes, not {type(data).__name__}.{hint}")


def to_codec(codec: Any) -> Any:
    """Convert a ``CodecLike`` to a ``Codec``."""
    if type(codec) is Declared or (hasattr(codec, "dumps") and hasattr(codec, "loads")):
        return codec
    if has_model(codec):
        try:
            return _Checked(_codec_of_type(codec))
        except ImportError:
            raise TypeError(f"codec={codec!r} needs Pydantic. Install it, or use pickle.") from None
    if hasattr(codec, "validate_json"):
        return _Checked(_ModelCodec(codec))
    if hasattr(codec, "encode") and hasattr(codec, "decode"):
        return SimpleNamespace(dumps=codec.encode, loads=codec.decode)
    raise TypeError(f"codec must be an object with dumps and loads, or a model, not {codec!r}.")


@functools.lru_cache(256)  # ``get_or_compute`` converts its codec on every call
def _codec_of_type(kind: Any) -> _ModelCodec:
    return _ModelCodec(TypeAdapter(kind))


class _ModelCodec:
    """The JSON of Pydantic, which masks secrets and omits excluded and undeclared fields."""

    def __init__(self, adapter: Any) -> None:
        # A field can have different aliases for input and output. ``by_name`` needs Pydantic 2.11.
        self._adapter = adapter
        has_by_name = "by_name" in (adapter.validate_json.__kwdefaults__ or ())
        self._options = {"by_name": True} if has_by_name else {}

    def dumps(self, value: Any) -> Any:
        reject_iterators(value)
        return self._encode(value)

    def _encode(self, value: Any) -> Any:
        by_alias = not self._options
        return self._adapter.dump_json(value, by_alias=by_alias, round_trip=True, warnings="error")

    def loads(self, data: bytes) -> Any:
        return self._adapter.validate_json(data, **self._options)

    def loads_result(self, data: bytes) -> Any:
        """Like ``loads``, but reject a result that was stored before its type gained a field."""
        value = self.loads(data)
        if self._has_defaults and (encoded := self._encode(value)) != data:
            _reject_missing_fields(data, encoded, json.loads)
        return value

    @functools.cached_property
    def _has_defaults(self) -> bool:
        return "'type': 'default'" in repr(dict(self._adapter.core_schema))


def _loads_msgspec_result(codec: Any, kind: Any, data: bytes) -> Any:
    value = codec.loads(data, type=kind)
    if (encoded := codec.dumps(value)) != data:
        _reject_missing_fields(data, encoded, codec.loads)
    return value


def _reject_missing_fields(stored: bytes, encoded: bytes, parse: Callable[[bytes], Any]) -> None:
    """Raise if ``encoded``, the new encoding of a stored value, has fields that it lacked."""
    # The same bytes in another order come from a set.
    if _has_more_fields(parse(encoded), parse(stored)) and sorted(encoded) != sorted(stored):
        raise ValueError("The value was stored before its type gained a field.")


def _has_more_fields(new: Any, old: Any) -> bool:
    if type(new) is type(old) is dict:
        return any(name not in old or _has_more_fields(new[name], old[name]) for name in new)
    if type(new) is type(old) is list:
        return len(new) > len(old) or any(map(_has_more_fields, new, old))
    return False


class _Checked:
    """Rejects a value that ``codec`` would change, which Pydantic does without an error."""

    def __init__(self, codec: _ModelCodec) -> None:
        self.codec = codec
        self.loads = codec.loads

    def dumps(self, value: Any) -> Any:
        data = self.codec.dumps(value)
        try:
            decoded = self.loads(data)
        except ValueError as error:
            raise ValueError(_CHANGED.format("could not decode it")) from error
        if is_faithful(value, decoded, allows_base=True):
            return data
        before, after = attributes_of(value), attributes_of(decoded)
        for name, field in before.items():
            if name not in after or not is_faithful(field, after[name], allows_base=True):
                raise ValueError(_CHANGED.format(f"would change its field {name!r}"))
        raise ValueError(_CHANGED.format("would change it"))


class _Untyped:
    """Stores ``bytes`` unchanged, and other values as marked JSON."""

    def __init__(self, may_be_bytes: bool) -> None:
        self._may_be_bytes = may_be_bytes

    def dumps(self, value: Any) -> bytes:
        return value if type(value) is bytes else _JSON + json.dumps(value).encode()

    def loads(self, data: bytes) -> Any:
        if data.startswith(_JSON):
            return json.loads(data[len(_JSON) :])
        if data.startswith(COMPRESSED) or not self._may_be_bytes:
            raise ValueError("The value was stored with another codec.")
        return data


class Declared:
    """The codec of a cached function: ``codec``, if any, completed by the return types.

    ``types`` is called on first use, because an annotation can name a class that is defined later.
    """

    def __init__(self, codec: Any, types: Callable[[], list[Any]]) -> None:
        # A cached function compares the result itself.
        self._codec: Any = codec.codec if type(codec) is _Checked else codec
        self._types = types

    @functools.cached_property
    def dumps(self) -> Any:
        return self._select().dumps

    @functools.cached_property
    def loads(self) -> Any:
        codec = self._select()
        return codec.loads_result if type(codec) is _ModelCodec else codec.loads

    def _select(self) -> Any:
        codec = self._codec
        types = self._types() or [Any]
        kind = functools.reduce(operator.or_, types)
        if codec is None and kind is str:
            return SimpleNamespace(dumps=str.encode, loads=bytes.decode)
        library = "" if codec is None else str(getattr(codec.loads, "__module__", ""))
        if library.startswith("msgspec") and has_model(kind):
            loads = functools.partial(_loads_msgspec_result, codec, kind)
            return SimpleNamespace(dumps=codec.dumps, loads=loads)
        is_typed = Any not in types and bytes not in types
        if (codec is None and is_typed) or (library == "json" and has_model(kind)):
            # Pydantic may be missing, or may not support the type.
            with contextlib.suppress(ImportError, TypeError, RuntimeError, NameError):
                return _codec_of_type(kind)
        return _Untyped(may_be_bytes=not is_typed) if codec is None else codec


def for_results(codec: Any) -> Any:
    """Return the codec that replaces ``codec`` in ``get_or_compute``, if any."""
    return Declared(codec, list) if type(codec) is _Checked else None


class Compressing:
    """Wraps a codec or None. It always reads compressed values, and writes them if enabled."""

    def __init__(self, codec: Any, is_enabled: bool) -> None:
        self._codec = codec
        self._is_enabled = is_enabled

    def dumps(self, value: Any) -> bytes:
        data = to_bytes(value if self._codec is None else self._codec.dumps(value), "value")
        return compress(data) if self._is_enabled or data.startswith(COMPRESSED) else data

    def loads(self, data: bytes) -> Any:
        data = decompress(data)
        return data if self._codec is None else self._codec.loads(data)


def compress(data: bytes) -> bytes:
    """Compress ``data`` if that saves space, or if it could be mistaken for a compressed value."""
    if data.startswith(COMPRESSED):
        return COMPRESSED + zlib.compress(data, 1)
    if MIN_COMPRESSED_BYTES <= len(data) <= MAX_DECOMPRESSED_BYTES:
        return min(data, COMPRESSED + zlib.compress(data, 1), key=len)
    return data


def decompress(data: bytes) -> bytes:
    """Return ``data`` unchanged unless it has the marker and one stream with a valid checksum."""
    if not data.startswith(COMPRESSED):
        return data
    stream = zlib.decompressobj()
    try:
        result = stream.decompress(data[len(COMPRESSED) :], MAX_DECOMPRESSED_BYTES + 1)
    except zlib.error:
        return data
    if len(result) > MAX_DECOMPRESSED_BYTES:
        limit = MAX_DECOMPRESSED_BYTES >> 20
        raise Error(f"The value expands to more than {limit} MB. Delete or replace its key.")
    return result if stream.eof and not stream.unused_data else data
