"""``GET /v1/usage``: the usage report (see ``cluster.usage``)."""

import asyncio
from codecs import utf_8_decode
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from raftcache.cache.databases import PREFIXES, database_of, name_of
from raftcache.cache.keyspace.glob import literal_prefix
from raftcache.cluster.usage.reporter import MAX_WAITING, Report
from raftcache.cluster.usage.traffic import BYTES, FIGURES, MAX_NAME_BYTES, WINDOW_S
from raftcache.server.acl import READ, RequiredPermissions
from raftcache.server.http.api.operations import Base64
from raftcache.server.http.endpoint import CACHE_CONTROL, Content, endpoint
from raftcache.server.http.problems import RETRY_AFTER_S, ProblemError, ProblemType, bad_request
from raftcache.server.http.query import Query
from raftcache.server.http.request import require, server_of, user_of
from raftcache.server.http.responses import json_response

MAX_LIMIT: Final = 100
MAX_PATTERNS: Final = 32
"""Number of a user's key patterns under the prefix that a report considers."""
_TRAFFIC: Final = ("reads", "hits", "hit_ratio", "writes", "evictions")


class ReportQuery(Query, frozen=True):
    prefix: Annotated[
        str, Meta(description=f"The prefix to open, of at most {MAX_NAME_BYTES} bytes.")
    ] = ""
    limit: Annotated[int, Meta(ge=1, le=MAX_LIMIT, description="Maximum number of prefixes.")] = 20


class UsageFigures(msgspec.Struct, omit_defaults=True):
    """The current size and the recent traffic of a set of keys."""

    keys: Annotated[int, Meta(description="Number of keys in memory.")]
    bytes: Annotated[int, Meta(description="Their size in the memory budget, for one replica.")]
    protected_bytes: Annotated[int, Meta(description="The part of `bytes` that cannot be evicted.")]
    reads: Annotated[int, Meta(description="Number of key reads in the window.")]
    hits: Annotated[int, Meta(description="Number of reads that found their key.")]
    hit_ratio: Annotated[
        float | None,
        Meta(description="Hits as a fraction of hits and misses, or null if there were none."),
    ]
    writes: Annotated[int, Meta(description="Number of key writes and deletions in the window.")]
    evictions: Annotated[int, Meta(description="Number of keys evicted in the window.")]


class PrefixUsage(UsageFigures):
    """The figures of the keys with one prefix."""

    prefix: Annotated[str | None, Meta(description="The prefix, if it is valid UTF-8.")] = None
    prefix_base64: Annotated[
        Base64 | None, Meta(description="The prefix, if it is not valid UTF-8.")
    ] = None


class SampledKey(msgspec.Struct, omit_defaults=True):
    """A hot or large key. Fields that do not apply are omitted."""

    truncated: Annotated[bool, Meta(description="Whether only the start of the name is given.")]
    key: Annotated[str | None, Meta(description="The name, if it is valid UTF-8.")] = None
    key_base64: Annotated[
        Base64 | None, Meta(description="The name, if it is not valid UTF-8.")
    ] = None
    reads: Annotated[
        int | None, Meta(description="Estimated number of reads of a hot key in the window.")
    ] = None
    writes: Annotated[
        int | None, Meta(description="Estimated number of writes of a hot key in the window.")
    ] = None
    bytes: Annotated[int | None, Meta(description="Size of a large key in the memory budget.")] = (
        None
    )


class UsageReport(msgspec.Struct, omit_defaults=True):
    """The keys and traffic of the whole cluster under one prefix."""

    window_s: Annotated[int, Meta(description="Number of seconds that the traffic figures cover.")]
    estimated: Annotated[
        tuple[str, ...], Meta(description="Names of the figures that are estimates.")
    ]
    restricted: Annotated[
        bool, Meta(description="Whether the user's permissions limit the report.")
    ]
    missing_nodes: Annotated[
        list[str], Meta(description="Nodes that did not reply. Their traffic is not included.")
    ]
    missing_groups: Annotated[
        list[int], Meta(description="Groups whose keys are not included, or only in part.")
    ]
    total: Annotated[UsageFigures, Meta(description="The sum of `prefixes` and `other`.")]
    prefixes: Annotated[
        list[PrefixUsage], Meta(description="The prefixes with most memory or traffic, by size.")
    ]
    other: Annotated[UsageFigures, Meta(description="The keys outside `prefixes`.")]
    hottest: Annotated[
        list[SampledKey], Meta(description="The sampled keys with the most reads and writes.")
    ]
    largest: Annotated[list[SampledKey], Meta(description="The largest sampled keys.")]
    prefix: Annotated[
        str | None, Meta(description="The requested prefix, if it is valid UTF-8.")
    ] = None
    prefix_base64: Annotated[
        Base64 | None, Meta(description="The requested prefix, if it is not valid UTF-8.")
    ] = None


@endpoint(
    "getUsage",
    "GET /v1/usage",
    acl_command="scan",
    any_database=True,
    responses={200: Content(UsageReport, "The usage report", CACHE_CONTROL)},
    problems=(ProblemType.UNAVAILABLE,),
)
async def usage(request: web.Request, query: ReportQuery) -> web.Response:
    """Get usage by prefix.

    Returns the keys, memory and traffic of the last minute for each prefix, and the hottest and
    largest sampled keys. The report covers all nodes and protocols, but only prefixes under which
    the user may list and get every key. If a node does not reply, the report is partial.
    """
    prefix = query.prefix.encode("utf-8", "surrogateescape")
    if len(prefix) > MAX_NAME_BYTES:
        raise bad_request(f"The prefix has {len(prefix)} bytes; the limit is {MAX_NAME_BYTES}.")
    wanted = (prefix,) if prefix else PREFIXES
    scopes = _readable_scopes(request, wanted)
    if not scopes:
        require(request, *_permissions(prefix))
    report = server_of(request).service.usage.request(prefix, scopes)
    if report is None:
        raise ProblemError(
            ProblemType.UNAVAILABLE,
            f"This node has reached max_usage_reports ({MAX_WAITING}). Retry later.",
            headers={"Retry-After": str(RETRY_AFTER_S)},
        )
    # With ``asyncio.shield``, each disconnect would search the callbacks of the other requests.
    done = asyncio.Event()
    report.done.add_done_callback(lambda _: done.set())
    await done.wait()
    async with server_of(request).encode_lock:  # any number of requests can share a report
        if (tick := server_of(request).service.tick).exhausted:
            await tick.pause()
        require(request, *(each for scope in scopes for each in _permissions(scope)))
        return json_response(_body(report, prefix, query.limit, restricted=scopes != wanted))


def _permissions(scope: bytes) -> list[RequiredPermissions]:
    databases = (database_of(scope),)
    prefixes = ((READ, name_of(scope)),)
    return [
        RequiredPermissions("scan", databases=databases),
        RequiredPermissions("get", databases=databases, key_prefixes=prefixes),
    ]


def _readable_scopes(request: web.Request, wanted: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return disjoint scopes within ``wanted``, which has the same name in each database."""
    user = user_of(request)
    name = name_of(wanted[0])
    scopes = list[bytes]()
    patterns = {literal_prefix(key) for selector in user.selectors for key, _ in selector.keys}
    names = [name, *sorted(each for each in patterns if each.startswith(name))[:MAX_PATTERNS]]
    for database in map(database_of, wanted):
        found: tuple[bytes, ...] = ()
        for scope in (PREFIXES[database] + each for each in names):
            is_new = database_of(scope) == database and not scope.startswith(found)
            if is_new and len(scope) <= MAX_NAME_BYTES:
                found += () if any(map(user.denial, _permissions(scope))) else (scope,)
        scopes += found
    return (*scopes,)


def _body(report: Report, prefix: bytes, limit: int, *, restricted: bool) -> UsageReport:
    summary = report.summary
    found = report.summary.usage
    rows = sorted(summary.prefixes(limit), key=lambda row: -row[1][BYTES])
    other = [max(0, found.total[x] - sum(row[x] for _, row in rows)) for x in FIGURES]
    return UsageReport(
        WINDOW_S,
        _TRAFFIC if found.exact else UsageFigures.__struct_fields__,
        restricted,
        sorted(report.missing_nodes),
        sorted(report.missing_groups),
        UsageFigures(*_figures(found.total)),
        [PrefixUsage(*_figures(row), **_name("prefix", name)) for name, row in rows],
        UsageFigures(*_figures(other)),
        [_key(name, reads=reads, writes=writes) for name, (reads, writes) in summary.hottest()],
        [_key(name, bytes=size) for size, name in found.largest],
        **_name("prefix", prefix),
    )


def _figures(figures: list[int]) -> tuple[int, int, int, int, int, float | None, int, int]:
    keys, size, protected, hits, misses, other_reads, writes, evictions = figures
    ratio = round(hits / (hits + misses), 4) if hits + misses else None
    return keys, size, protected, hits + misses + other_reads, hits, ratio, writes, evictions


def _key(name: bytes, **figures: Any) -> SampledKey:
    return SampledKey(len(name) > MAX_NAME_BYTES, **_name("key", name), **figures)


def _name(field: str, name: bytes) -> dict[str, Any]:
    try:  # a truncated name may end within a character
        return {field: utf_8_decode(name[:MAX_NAME_BYTES], None, len(name) <= MAX_NAME_BYTES)[0]}
    except UnicodeDecodeError:
        return {f"{field}_base64": name[:MAX_NAME_BYTES]}
