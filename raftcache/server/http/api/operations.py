"""Decoding and validation of batch operations, and their conversion to cache operations.

A field that is unknown, of the wrong type, out of range or ``null`` causes an error that names it.
"""

from collections.abc import Callable, Sequence
from typing import Annotated, Any, ClassVar, Final

import msgspec
from msgspec import UNSET, UnsetType

from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    MAX_TTL_MS,
    Check,
    Condition,
    Delete,
    Expire,
    Get,
    Idempotent,
    Incr,
    Match,
    Set,
)
from raftcache.common.units import DURATION_PATTERN, parse_duration_ms
from raftcache.config.limits import Limits
from raftcache.server.http import query as q
from raftcache.server.http.conditions import ABSENT, EXISTS, NEVER, Token
from raftcache.server.http.problems import ProblemError, ProblemType, bad_request
from raftcache.server.http.validation import describe_json_error
from raftcache.server.recaching import MAX_FLAGS

Version = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
Milliseconds = Annotated[
    int,
    msgspec.Meta(
        description="Time to live of the key, in milliseconds.",
        extra_json_schema={"minimum": 1, "maximum": MAX_TTL_MS},
    ),
]
"""The range is only for the schema, because ``check_ttl`` gives the remedy."""
Flags = Annotated[
    int,
    msgspec.Meta(
        ge=0,
        le=MAX_FLAGS,
        description="Opaque integer to store with the key's value. Reads return it unchanged.",
    ),
]
Int64 = Annotated[int, msgspec.Meta(ge=INT64_MIN, le=INT64_MAX)]
Base64 = Annotated[
    bytes,
    msgspec.Meta(
        extra_json_schema={
            "pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
        }
    ),
]
Duration = Annotated[
    str,
    msgspec.Meta(
        description="Time to live of the key, as a duration such as `30s`. An alternative to"
        " `ttl_ms`.",
        extra_json_schema={"pattern": DURATION_PATTERN, "examples": ["30s"]},
    ),
]
"""The pattern is only for the schema, because ``parse_duration_ms`` gives clearer errors."""


class _TooManyError(ValueError):
    """Aborts the decoding of a batch that has too many operations."""


class _DecodeBudget:
    """Enforces the batch limit during decoding, since 32 MB can hold a million operations."""

    remaining = 0


class _Operation(
    msgspec.Struct, tag_field="op", frozen=True, forbid_unknown_fields=True, kw_only=True, gc=False
):
    """Base class of all operations. The key is given as text or as base64."""

    acl_command: ClassVar[str]
    """The equivalent Redis command, whose ACL permission this operation requires."""
    key: (
        Annotated[
            str,
            msgspec.Meta(
                description="Name of the key, as text. Set either this field or `key_base64`."
            ),
        ]
        | UnsetType
    ) = UNSET
    key_base64: (
        Annotated[
            Base64,
            msgspec.Meta(
                description="Name of the key, base64-encoded. Set either this field or `key`."
            ),
        ]
        | UnsetType
    ) = UNSET

    def __post_init__(self) -> None:
        _DecodeBudget.remaining -= 1
        if _DecodeBudget.remaining < 0:
            raise _TooManyError


class _Conditional(_Operation, frozen=True):
    if_version: (
        Annotated[
            Version,
            msgspec.Meta(
                description="Apply this operation only if the key's current version (ETag) equals"
                " this number. 0 requires a missing key."
            ),
        ]
        | UnsetType
    ) = UNSET
    if_absent: Annotated[
        bool, msgspec.Meta(description="If true, apply this operation only if the key is missing.")
    ] = False
    if_exists: Annotated[
        bool, msgspec.Meta(description="If true, apply this operation only if the key exists.")
    ] = False
    if_fencing_token: (
        Annotated[
            Token,
            msgspec.Meta(
                description="Apply this operation only if the key has this fencing token, and"
                " preserve the token. Cannot be combined with `if_version`."
            ),
        ]
        | UnsetType
    ) = UNSET


class GetOperation(_Operation, tag="get", frozen=True):
    """Get a key."""

    acl_command = "get"


class CheckOperation(_Conditional, tag="check", frozen=True):
    """Abort an atomic batch unless a key satisfies the conditions. The key is not modified."""

    acl_command = "get"


class SetOperation(_Conditional, tag="set", frozen=True):
    """Set a key."""

    acl_command = "set"
    value: (
        Annotated[
            str,
            msgspec.Meta(
                description="The value to store, as text. Set either this field or `value_base64`."
            ),
        ]
        | UnsetType
    ) = UNSET
    value_base64: (
        Annotated[
            Base64,
            msgspec.Meta(
                description="The value to store, base64-encoded. Set either this field or `value`."
            ),
        ]
        | UnsetType
    ) = UNSET
    ttl: Duration | UnsetType = UNSET
    ttl_ms: Milliseconds | UnsetType = UNSET
    keep_ttl: Annotated[
        bool, msgspec.Meta(description="Keep the key's current TTL when replacing its value.")
    ] = False
    flags: Flags = 0


class DeleteOperation(_Conditional, tag="delete", frozen=True):
    """Delete a key."""

    acl_command = "del"


class IncrOperation(_Conditional, tag="incr", frozen=True):
    """Increment a counter. A TTL applies only if the operation creates the key."""

    acl_command = "incrby"
    by: Annotated[
        Int64,
        msgspec.Meta(description="Amount to add to the counter; may be negative. Defaults to 1."),
    ] = 1
    min: q.Minimum | UnsetType = UNSET
    max: q.Maximum | UnsetType = UNSET
    ttl: Duration | UnsetType = UNSET
    ttl_ms: Milliseconds | UnsetType = UNSET


class ExpireOperation(_Conditional, tag="expire", frozen=True):
    """Set or remove a key's TTL."""

    acl_command = "expire"
    ttl: (
        Annotated[
            str,
            msgspec.Meta(
                description="New time to live of the key, as a duration such as `30s`. `never`"
                " removes the TTL. An alternative to `ttl_ms`.",
                extra_json_schema={"pattern": q.NEW_TTL_PATTERN, "examples": ["30s"]},
            ),
        ]
        | UnsetType
    ) = UNSET
    ttl_ms: Milliseconds | UnsetType = UNSET


Item = Get | Check | Set | Delete | Incr | Expire | Idempotent

Write = SetOperation | DeleteOperation | IncrOperation | ExpireOperation
Operation = GetOperation | CheckOperation | Write


class BatchRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Operations to execute in order. With `atomic`, they form one transaction: either all are
    applied or none is.
    """

    operations: list[Operation]
    """The operations to execute."""
    atomic: bool = False
    """Apply either all operations or none."""


_decode: Final = msgspec.json.Decoder(BatchRequest | list[Operation]).decode


def parse(body: bytes, limit: int) -> tuple[list[Operation], bool]:
    """Decode a body with at most ``limit`` operations, and return them with the ``atomic`` flag."""
    _DecodeBudget.remaining = limit
    try:
        decoded = _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if isinstance(error.__cause__, _TooManyError):
            raise ProblemError(
                ProblemType.BATCH_TOO_LARGE,
                f"The batch has more than {limit} operations. Nothing was applied.",
            ) from None
        reason = describe_json_error(error, body, "operation")
        raise bad_request(f"The batch is malformed and was not applied: {reason}.") from None
    request = BatchRequest(decoded) if isinstance(decoded, list) else decoded
    if not request.atomic and CheckOperation in map(type, request.operations):
        raise bad_request(
            'A check operation requires "atomic": true. Otherwise, the other operations would be'
            " applied even if the check failed. Nothing was applied."
        )
    return request.operations, request.atomic


def convert(operations: Sequence[Operation], limits: Limits, first: int = 0) -> list[Item]:
    """Convert to ``cache.ops`` objects. Errors number the operations starting at ``first``."""
    converted: list[Item] = []
    try:
        for operation in operations:
            converted.append(_CONVERT[type(operation)](operation, limits))
    except (ProblemError, ValueError) as error:
        kind = error.kind if isinstance(error, ProblemError) else ProblemType.BAD_REQUEST
        text = str(error).removesuffix(".")
        number = first + len(converted)
        raise ProblemError(kind, f"Operation {number}: {text}. Nothing was applied.") from None
    return converted


def _text_or_base64(text: str | UnsetType, binary: bytes | UnsetType, name: str) -> bytes:
    if binary is UNSET:
        if text is not UNSET:
            return text.encode()
    elif text is UNSET:
        return binary
    raise bad_request(f"Exactly one of '{name}' and '{name}_base64' is required.")


def _key(operation: Operation, limits: Limits) -> bytes:
    key = _text_or_base64(operation.key, operation.key_base64, "key")
    if not 0 < len(key) <= limits.max_key_bytes:
        q.check_key(key, limits)
    return key


def _condition(operation: _Conditional) -> Condition | None:
    version = operation.if_version
    absent = operation.if_absent
    exists = operation.if_exists
    if (token := operation.if_fencing_token) is not UNSET:
        if version is not UNSET:
            raise bad_request("'if_fencing_token' and 'if_version' are mutually exclusive.")
        return NEVER if absent else Condition(Match.FENCING_TOKEN, (token,))
    if version is UNSET or version == 0:
        if absent or version == 0:
            return NEVER if exists else ABSENT
        return EXISTS if exists else None
    return NEVER if absent else Condition(Match.VERSION_IN, (version,))


def _ttl_ms(
    operation: SetOperation | IncrOperation | ExpireOperation,
    zero_hint: str = "omit ttl for a key that does not expire",
) -> int:
    """Return the TTL in milliseconds, or 0 if the operation has none."""
    text = operation.ttl
    milliseconds = operation.ttl_ms
    if text is UNSET:
        return 0 if milliseconds is UNSET else q.check_ttl(milliseconds, zero_hint=zero_hint)
    if milliseconds is not UNSET:
        raise bad_request("'ttl' and 'ttl_ms' are mutually exclusive.")
    return q.check_ttl(parse_duration_ms(text), zero_hint=zero_hint)


def _get(operation: GetOperation, limits: Limits) -> Item:
    return Get(_key(operation, limits))


def _check(operation: CheckOperation, limits: Limits) -> Item:
    condition = _condition(operation)
    if condition is None:
        raise bad_request(
            "check requires 'if_version', 'if_fencing_token', 'if_exists' or 'if_absent'."
        )
    return Check(_key(operation, limits), condition)


def _set(operation: SetOperation, limits: Limits) -> Item:
    value = _text_or_base64(operation.value, operation.value_base64, "value")
    if len(value) > limits.max_value_bytes:
        raise ProblemError(
            ProblemType.VALUE_TOO_LARGE,
            f"The value has {len(value)} bytes; the limit is {limits.max_value_bytes}"
            " (max_value_bytes).",
        )
    ttl_ms = _ttl_ms(operation)
    if ttl_ms and operation.keep_ttl:
        raise bad_request("A TTL and 'keep_ttl' are mutually exclusive.")
    return Set(
        _key(operation, limits),
        value,
        ttl_ms,
        operation.flags,
        _condition(operation),
        operation.keep_ttl,
    )


def _delete(operation: DeleteOperation, limits: Limits) -> Item:
    return Delete(_key(operation, limits), _condition(operation))


def _incr(operation: IncrOperation, limits: Limits) -> Item:
    minimum = None if operation.min is UNSET else operation.min
    maximum = None if operation.max is UNSET else operation.max
    key = _key(operation, limits)
    bound = q.bound_of(operation.by, minimum, maximum)
    return Incr(key, operation.by, _condition(operation), _ttl_ms(operation), bound)


def _expire(operation: ExpireOperation, limits: Limits) -> Item:
    if operation.ttl == "never" and operation.ttl_ms is UNSET:
        ttl_ms = 0
    elif not (ttl_ms := _ttl_ms(operation, q.EXPIRE_ZERO_HINT)):
        raise bad_request("expire requires 'ttl' or 'ttl_ms'; set ttl to never to remove the TTL.")
    return Expire(_key(operation, limits), ttl_ms, _condition(operation))


_CONVERT: Final[dict[type, Callable[[Any, Limits], Item]]] = {
    GetOperation: _get,
    CheckOperation: _check,
    SetOperation: _set,
    DeleteOperation: _delete,
    IncrOperation: _incr,
    ExpireOperation: _expire,
}


def make_idempotent(ops: Sequence[Item], session: bytes, date: int = 0) -> list[Item]:
    """Wrap each write so that it is applied at most once.

    Its session is the idempotency key, a NUL byte (which no such key contains) and its index.
    """
    return [
        Idempotent(b"%b\0%d" % (session, index), date, op)
        if isinstance(op, Set | Delete | Incr | Expire)
        else op
        for index, op in enumerate(ops)
    ]
