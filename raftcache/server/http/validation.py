"""Validation errors that name a field and its form, instead of msgspec's types and paths."""

import re
from typing import Any, Final

import msgspec
from msgspec import inspect as types

_JSON_TYPES: Final = {
    "str": "a string",
    "bytes": "a base64 string",
    "int": "an integer",
    "float": "a floating-point number",
    "bool": "a boolean",
    "array": "an array",
    "object": "an object",
    "null": "null",
}
_TYPE_NAMES: Final = re.compile(r"\b([Ee]xpected|got) `([a-z| ]+)`")
_LOCATION: Final = re.compile(r"(.*) - at `(?:key` in `)?\$([^`]*)`", re.DOTALL)
_ITEM_PATH: Final = re.compile(r"(?:\.\w+)?\[(\d+)\](.*)")
_FINAL_SURROGATE: Final = re.compile(rb'[^\\](?:\\\\)*\\u(?i:d[89ab][0-9a-f]{2})[^"]{0,4}"')
"""Matches an unpaired high surrogate near the end of a JSON string."""
_MAX_QUOTED: Final = 40
"""Number of characters of an invalid value that an error message quotes."""
_MAX_REASON: Final = 300
"""Limits the characters of a decoder's message, which quotes unknown fields and tags in full."""


def shorten(text: str, limit: int) -> str:
    """Omit the middle of a long message, because its end has the location or the outcome."""
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[-limit // 2 :]}"


def describe_parameter_error(name: str, kind: Any, text: str, error: Exception) -> str:
    """Explain why ``text`` is not valid for the query parameter ``name`` of type ``kind``."""
    form = _expected_form(types.type_info(kind))
    if form is None:
        return f"The query parameter {name!r} is invalid: {error}."
    return f"The query parameter {name!r} must be {form}, not {text[:_MAX_QUOTED]!r}."


def _expected_form(kind: types.Type) -> str | None:
    """Describe the valid values of a type, or return None for an unsupported type."""
    match kind:
        case types.Metadata(type=inner) | types.UnionType(types=(inner, types.NoneType())):
            return _expected_form(inner)
        case types.BoolType():
            return "true or false"
        case types.LiteralType(values=values):
            return "one of " + ", ".join(map(str, values))
        case types.EnumType(cls=members):
            return "one of " + ", ".join(str(member.value) for member in members)
        case types.IntType(ge=None, le=None):
            return "an integer"
        case types.IntType(ge=low, le=None):
            return f"an integer of at least {low}"
        case types.IntType(ge=None, le=high):
            return f"an integer of at most {high}"
        case types.IntType(ge=low, le=high):
            return f"an integer from {low} to {high}"
        case types.StrType(pattern=str(pattern)):
            return f"text that matches {pattern}"
    return None


def describe_json_error(error: Exception, body: bytes, item: str) -> str:
    """Explain a decoding error in a clause. ``item`` is the noun for a list element."""
    text = shorten(str(error), _MAX_REASON)
    if not isinstance(error, msgspec.ValidationError):
        if b"\0" in body[:4] or isinstance(error, UnicodeDecodeError):
            return "the body is not UTF-8 text. Save or encode it as UTF-8"
        # msgspec reports truncation if fewer than 6 bytes follow a high surrogate.
        if isinstance(error, msgspec.DecodeError) and (
            "surrogate" in text
            or "end of hex escape" in text
            or ("truncated" in text and _FINAL_SURROGATE.search(body[-64:]))
        ):
            return (
                r"a string contains a lone surrogate escape (\ud800 to \udfff), which is not valid"
                " Unicode. Send complete surrogate pairs, and use base64 for binary data"
            )
        return text
    located = _LOCATION.fullmatch(text)
    reason, path = located.groups() if located else (text, "")
    places = []
    if in_item := _ITEM_PATH.fullmatch(path):
        places = [f"{item} {in_item[1]}"]
        path = in_item[2]
    if path.startswith("["):
        places.append(f"element {path[1:].partition(']')[0]}")
    elif path:
        places.append(f"field {path[1:]!r}")
    reason = _TYPE_NAMES.sub(_name_types, reason[:1].lower() + reason[1:])
    return f"{', '.join(places)}: {reason}" if places else reason


def _name_types(match: re.Match[str]) -> str:
    names = (_JSON_TYPES.get(name, name) for name in match[2].split(" | "))
    return f"{match[1]} {' or '.join(names)}"
