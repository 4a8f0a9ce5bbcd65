"""``/v1/keys`` and ``/v1/flush``: list and delete all keys.

Listings are paginated. A cursor consists of a group and a position within it
(``cache.keyspace.scan``), so any node can continue a listing. The guarantees are those of ``SCAN``:
a key that exists throughout is returned, a key that never exists is not, and other keys may be.
Only database 0 is listed.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES
from raftcache.cache.ops import Clear, Result, Scan, Status
from raftcache.cluster.service import submit_to_groups
from raftcache.server.acl import WRITE
from raftcache.server.http.endpoint import CACHE_CONTROL, Content, endpoint
from raftcache.server.http.problems import (
    OPERATION_PROBLEMS,
    ProblemError,
    ProblemType,
    bad_request,
    problem_for_result,
)
from raftcache.server.http.query import TimeoutQuery
from raftcache.server.http.request import deadline_of, server_of, user_of
from raftcache.server.http.responses import json_response
from raftcache.server.net.scan import VisibleScan

DEFAULT_LIMIT: Final = 100
MAX_LIMIT: Final = 1000
"""Maximum number of keys per page."""
MAX_PREFIX_BYTES: Final = (MAX_PATTERN_BYTES - 1) // 2
"""Maximum length of ``prefix``, chosen so that it fits a scan pattern with every byte escaped and
``*`` appended.
"""
STEP: Final = 5000
"""Number of keys examined per scan operation."""
MAX_COMPARED: Final = 20 * STEP
"""Maximum number of keys examined to fill one page of a key listing.

If few keys match the prefix, the page ends at this limit and contains fewer keys than requested.
Its cursor continues the listing.
"""

_SPECIAL: Final = re.compile(rb"([*?\[\\])")


class ListQuery(TimeoutQuery, frozen=True):
    """Query parameters of ``list_``."""

    prefix: Annotated[
        str,
        Meta(
            description=f"Return only keys with this prefix, of at most {MAX_PREFIX_BYTES} bytes.",
            examples=["session:"],
        ),
    ] = ""
    cursor: Annotated[
        str,
        Meta(
            pattern="^([0-9]{1,4}-[0-9]{1,16})?$",
            description="The `cursor` of the previous page, which may come from any node. Omit"
            " it for the first page.",
        ),
    ] = ""
    limit: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_LIMIT,
            description="Maximum number of keys to return in one page of the listing.",
        ),
    ] = DEFAULT_LIMIT


class KeyPage(msgspec.Struct):
    """One page of a key listing."""

    keys: Annotated[
        list[str],
        Meta(
            description="Listed keys whose names are valid UTF-8. Binary key names are in"
            " `keys_base64`."
        ),
    ]
    keys_base64: Annotated[
        list[bytes],
        Meta(description="Listed keys whose names are not valid UTF-8, base64-encoded."),
    ]
    cursor: Annotated[
        str | None,
        Meta(
            description="Value to send as `cursor` to get the next page of keys; null if the"
            " listing is complete."
        ),
    ]


@endpoint(
    "listKeys",
    "GET /v1/keys",
    acl_command="scan",
    responses={200: Content(KeyPage, "A page of keys", CACHE_CONTROL)},
    problems=OPERATION_PROBLEMS,
)
async def list_(request: web.Request, query: ListQuery) -> web.Response:
    """List keys.

    Returns keys in no particular order. Request pages until `cursor` is null; a page may be short
    or empty and still have a cursor. Keys that exist throughout the listing are always returned,
    and keys that are created or deleted meanwhile may be. Keys on which the user has no permission
    are omitted.
    """
    prefix = query.prefix.encode("utf-8", "surrogateescape")
    if len(prefix) > MAX_PREFIX_BYTES:
        raise bad_request(f"The prefix has {len(prefix)} bytes; the limit is {MAX_PREFIX_BYTES}.")
    groups, deadline = server_of(request).service.topology.groups, deadline_of(request, query)
    group, position = map(int, (query.cursor or "0-0").split("-"))
    pattern = _SPECIAL.sub(rb"\\\1", prefix) + b"*" if prefix else None
    keys: list[bytes] = []
    examined = 0
    while group < groups and len(keys) < query.limit and examined < MAX_COMPARED:
        remaining = query.limit - len(keys)
        # If the first scan did not fill the page, most keys probably do not match.
        count = STEP if prefix or examined else remaining
        page, complete = VisibleScan(user_of(request), 0, position, remaining, spans=1), False
        while not complete:
            (result,) = await _submit_to_groups(
                request, Scan(page.position, count, pattern), (group,), deadline
            )
            if result.status is not Status.OK:
                raise problem_for_result(result)
            complete = page.add(result)
        keys += page.names
        position = page.position
        examined += count if position else 0
        group += not position
    return json_response(_page(keys, f"{group}-{position}" if group < groups else None))


@endpoint(
    "flush",
    "POST /v1/flush",
    acl_command="flushall",
    all_keys=WRITE,
    audited=True,
    responses={204: Content(None, "All keys were deleted")},
    problems=OPERATION_PROBLEMS,
)
async def flush(request: web.Request, query: TimeoutQuery) -> web.Response:
    """Delete all keys.

    Deletes the keys of all databases in all groups.
    """
    groups = range(server_of(request).service.topology.groups)
    results = await _submit_to_groups(request, Clear(), groups, deadline_of(request, query))
    failed = [result for result in results if result.status is not Status.OK]
    if not failed:
        return web.Response(status=204)
    if len({result.status for result in results}) == 1:
        raise problem_for_result(failed[0])
    detail = f"{len(failed)} of {len(groups)} groups may not have been flushed. Retry the request."
    raise ProblemError(ProblemType.OUTCOME_UNKNOWN, detail)


def _submit_to_groups(
    request: web.Request, op: Scan | Clear, groups: Sequence[int], deadline: float
) -> asyncio.Future[Sequence[Result]]:
    future: asyncio.Future[Sequence[Result]] = asyncio.get_running_loop().create_future()

    def finish(results: Sequence[Result]) -> None:
        if not future.done():
            future.set_result(results)

    submit_to_groups(server_of(request).service, op, groups, deadline, finish)
    return future


def _page(keys: list[bytes], cursor: str | None) -> KeyPage:
    page = KeyPage([], [], cursor)
    for key in keys:
        try:
            page.keys.append(key.decode())
        except UnicodeDecodeError:
            page.keys_base64.append(key)
    return page
