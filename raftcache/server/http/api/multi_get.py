"""``POST /v1/batch/get``: many values in one response, without an object or an encoding per key."""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.ops import Get, Result, Status
from raftcache.cache.result_size import trim_results
from raftcache.cache.result_views import LeaseGrant
from raftcache.config.limits import Limits
from raftcache.server.http.api.leases import HolderId, format_grant, lease_requests
from raftcache.server.http.api.operations import Base64
from raftcache.server.http.call import CALL, Call
from raftcache.server.http.endpoint import EXAMPLE_KEY, Content, endpoint
from raftcache.server.http.planning import FollowUp, Plan, carry_out
from raftcache.server.http.problems import (
    BODY_PROBLEMS,
    OPERATION_PROBLEMS,
    ProblemError,
    ProblemType,
    bad_request,
    problem_for_result,
)
from raftcache.server.http.query import TimeoutQuery, check_key
from raftcache.server.http.request import context_of, read_json, require_json
from raftcache.server.http.responses import Reply, response_of
from raftcache.server.http.validation import describe_json_error
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES

MAX_KEYS: Final = 1024
_LENGTHS_WITHOUT_VALUE: Final = {Status.NOT_FOUND: None, Status.RESPONSE_TOO_LARGE: -1}
_HEADERS: Final = {"Content-Type": "application/octet-stream"}
_SUCCESSES: Final = frozenset((Status.OK, *_LENGTHS_WITHOUT_VALUE))


class KeyList(msgspec.Struct, forbid_unknown_fields=True):
    """The keys to read."""

    keys_base64: Annotated[
        list[Annotated[Base64, Meta(min_length=1)]],
        Meta(description="Names of the keys, base64-encoded."),
    ]


class GetManyQuery(TimeoutQuery, frozen=True):
    holder: Annotated[
        HolderId | None,
        Meta(description="Request near cache leases. The value is the ID from `/v1/leases`."),
    ] = None


_decode: Final = msgspec.json.Decoder(KeyList).decode


def _plan(call: Call, query: GetManyQuery) -> Plan:
    require_json(call)
    keys = _parse(call.body, call.connection.server.limits)
    call.require_on_keys("get", keys)
    if query.holder:
        ops = lease_requests(call, keys, query.holder)
        return Plan(ops, _render_now_or_in_turn, needs_task=True)
    return Plan([*map(Get, keys)], _render_now_or_in_turn)


@endpoint(
    "getMany",
    "POST /v1/batch/get",
    plan=_plan,
    native="parse_http add_reads put_values",
    acl_command="get",
    any_database=True,
    body=Content(
        KeyList,
        f"At most {MAX_KEYS} keys and {{max_batch_bytes}} bytes.",
        example=msgspec.to_builtins(KeyList([EXAMPLE_KEY.encode()])),
    ),
    responses={200: Content("application/octet-stream", "One line of JSON, and then the values")},
    problems=(
        *OPERATION_PROBLEMS,
        *BODY_PROBLEMS,
        ProblemType.WRONG_TYPE,
        ProblemType.KEY_TOO_LARGE,
        ProblemType.BATCH_TOO_LARGE,
    ),
)
async def get_many(request: web.Request, query: GetManyQuery) -> web.Response:
    """Get values in binary form.

    This endpoint is for client libraries, and takes only base64-encoded keys. To read several keys
    as JSON, send `get` operations to `POST /v1/batch`.

    Each key is read linearizably, but the result is not a snapshot. If one read fails, the request
    fails.

    The response is a JSON object, a line feed, and the concatenated values. The object's `lengths`
    has an item per key: the length of its value, `null` for a missing key, or -1 if the value was
    omitted to stay within {max_response_bytes} bytes. Request omitted values again.

    With `holder`, `leases` also has an item per key: `null`, or an array of the values of
    `Raftcache-Lease`, the version and the TTL in milliseconds (-1 for none).
    """
    call = request[CALL]
    call.query = query
    call.body = await read_json(request, query, ("get",))
    tick = call.connection.server.service.tick
    if tick.exhausted:
        await tick.pause()
    plan = _plan(call, query)
    call.body = b""
    call.context = context_of(request, query)
    return response_of(await carry_out(call, plan))


def _render_now_or_in_turn(call: Call, results: Sequence[Result]) -> Reply | FollowUp:
    if total_value_bytes(results) < ACCOUNTING_BYTES:
        return _render_values(call, results)
    return partial(_render_in_turn, call, results)


async def _render_in_turn(call: Call, results: Sequence[Result]) -> Reply:
    await call.connection.account.take_turn()
    tick = call.connection.server.service.tick
    if tick.exhausted:
        await tick.pause()
    return _render_values(call, results)


def _render_values(call: Call, results: Sequence[Result]) -> Reply:
    call.reject_if_revoked()
    if (failure := failure_of(results)) is not None:
        raise problem_for_result(failure)
    returned = trim_results(results, call.connection.server.limits.max_response_bytes)
    return 200, _HEADERS, _render(returned, leases=bool(call.query.holder))


def _parse(body: bytes, limits: Limits) -> list[bytes]:
    try:
        keys = _decode(body).keys_base64
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = describe_json_error(error, body, "key")
        raise bad_request(
            f"The list of keys is malformed: {reason}. Send keys_base64, or use POST /v1/batch"
            ' with operations such as [{"op":"get","key":"a"}].'
        ) from None
    if len(keys) > MAX_KEYS:
        text = f"The request has {len(keys)} keys; the limit is {MAX_KEYS}. Split the request."
        raise ProblemError(ProblemType.BATCH_TOO_LARGE, text)
    if keys:
        check_key(max(keys, key=len), limits)
    return keys


def _render(results: Sequence[Result], *, leases: bool) -> bytes:
    lengths = [_LENGTHS_WITHOUT_VALUE.get(x.status, len(x.value or b"")) for x in results]
    head: dict[str, Any] = {"lengths": lengths}
    if leases:
        head["leases"] = [
            (format_grant(x), x.version, x.ttl_ms) if LeaseGrant(x).is_granted else None
            for x in results
        ]
    return b"".join([msgspec.json.encode(head), b"\n", *[x.value for x in results if x.value]])


# native="get_many_status"
def failure_of(results: Sequence[Result]) -> Result | None:
    """Return the result that fails the request, if any. Every other response makes progress."""
    if results and all(each.status is Status.RESPONSE_TOO_LARGE for each in results):
        return Result(Status.UNAVAILABLE)  # other requests of a forwarded batch used up the limit
    return next((each for each in results if each.status not in _SUCCESSES), None)
