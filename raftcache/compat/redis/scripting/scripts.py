"""``EVAL``, ``EVALSHA`` and ``SCRIPT`` on the client's node.

A call becomes one ``Eval`` operation, which is batched like any other write. The leader of its keys
runs the script (see ``executor``) and replicates the effects, so replicas do not run scripts.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.engine.fiber import Fiber
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Eval, Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.compat.redis.commands.arguments import check_flush, integer_argument
from raftcache.compat.redis.commands.plans import stored_key
from raftcache.compat.redis.commands.spec import MAX_ELEMENT_ARGS, MAX_NAMES, CommandSpec
from raftcache.compat.redis.scripting.declared_keys import uses_only_declared_keys
from raftcache.compat.redis.scripting.runner import LuaRunner, Script
from raftcache.compat.redis.scripting.script_cache import Source, sha_of
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.plans import (
    OpsPlan,
    PendingPlan,
    Plan,
)
from raftcache.compat.redis.server.replies import (
    OK,
    RedisError,
    Rendered,
    array,
    bulk,
    checked,
    integer,
)
from raftcache.compat.redis.server.session import Session
from raftcache.server.acl import User
from raftcache.server.acl.rules import pack
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES

_command = partial(CommandSpec, "scripting")
_CALL_FLAGS: Final = "noscript stale skip_monitor no_mandatory_keys movablekeys"
_SHEBANG_FLAGS: Final = b"no-writes allow-oom allow-stale no-cluster allow-cross-slot-keys".split()
_COUNTS: Final = {b"%d" % count: count for count in range(64)}
"""The common values of the ``numkeys`` argument, parsed in advance."""
_NO_SCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."

# Module-level alias: looking up an enum member is about 10 times slower.
_OK: Final = Status.OK


def parse_script(source: bytes, sha: bytes) -> Script:
    """Build a ``Script``, parsing an optional shebang line such as ``#!lua flags=no-writes``."""
    if not source.startswith(b"#!"):
        return Script(source, sha, False)
    first, newline, rest = source.partition(b"\n")
    if not newline:
        raise RedisError("ERR Invalid script shebang")
    engine, *options = first.split()
    if engine != b"#!lua":
        raise RedisError(f"ERR Unexpected engine in script shebang: {engine.decode('latin-1')}")
    flags: set[bytes] = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise RedisError(f"ERR Unknown lua shebang option: {option.decode('latin-1')}")
        flags.update(option[6:].split(b","))
    for flag in flags - {*_SHEBANG_FLAGS, b""}:
        raise RedisError(f"ERR Unexpected flag in script shebang: {flag.decode('latin-1')}")
    return Script(newline + rest, sha, b"no-writes" in flags)


def script_of(source: Source) -> Script:
    """Return the ``Script`` that runs ``source``, which must be valid."""
    script: Script | None = source.parsed
    if script is None:
        script = source.parsed = parse_script(source.code, source.sha)
    return script


def check_size(backend: Backend, source: bytes) -> None:
    limit = backend.limits.max_script_bytes
    if len(source) > limit:
        raise LimitError(f"ERR script of {len(source)} bytes exceeds max_script_bytes ({limit})")


async def _compile(session: Session, script: Script) -> None:
    """Compile a script on this node, or raise ``RedisError``."""
    backend = session.backend
    isolated = not session.user.unrestricted

    def run(finish: FinishCallback) -> None:
        try:
            backend.shared(LuaRunner).compile(script, isolated=isolated)
            result = Result(_OK)
        except RedisError as exc:
            status = Status.LIMIT_EXCEEDED if isinstance(exc, LimitError) else Status.NOT_FOUND
            result = Result(status, value=str(exc).encode())
        except Exception:
            finish((Result(Status.INVALID),))
            raise
        finish((result,))

    (result,) = await session.wait(
        lambda _, finish: Fiber(backend.tick, partial(run, finish)).start()
    )
    if checked(result).status is not _OK:
        raise RedisError((result.value or b"").decode())


async def _load(session: Session, code: bytes) -> Source:
    """Compile a script and add it to the caches of all nodes, unless it is cached already."""
    check_size(session.backend, code)
    store = session.backend.redis.scripts
    source = store.source_of(code)
    if source.code != code:
        raise RedisError("ERR another script has the same SHA-1 digest; change the script's text")
    if store.find(source.sha) is None:
        await _compile(session, parse_script(code, source.sha))
        store.add(source)
    return source


# -- calls


def plan_eval(
    session: Session, source: Source, args: list[bytes], count: int, read_only: bool
) -> OpsPlan:
    """Build the plan for a call of a script.

    Args:
        args: The client's command, such as ``EVALSHA``, with all arguments.
        count: The value of its ``numkeys`` argument.
    """
    if read_only and source.code.startswith(b"#!") and not script_of(source).read_only:
        raise RedisError("ERR Can not execute a script with write flag using *_ro command.")
    database = session.database
    user = session.user
    keys = tuple(args[3 : 3 + count])
    key = b""
    if keys:
        key = stored_key(database, keys[0])
        if count > 1 and not database and min(keys) < b"\1":
            for each in keys:
                stored_key(database, each)
    if source.declares_keys is None:
        source.declares_keys = uses_only_declared_keys(source.code)
    op = Eval(
        key,
        source.sha,
        session.backend.service.name,
        source.crossing,
        keys,
        tuple(args[3 + count :]),
        database,
        session.resp3,
        read_only,
        b"" if user.unrestricted else _rules_of(user),
    )
    # The reference to ``source`` lets the leader fetch it until the call has completed.
    return OpsPlan((op,), partial(_render, source), confined=not source.declares_keys)


def plan_cached_script(session: Session, args: list[bytes]) -> OpsPlan | None:
    """Plan a common ``EVALSHA``, several times faster than ``dispatch.plan``, or return None."""
    backend = session.backend
    count = _COUNTS.get(args[2], -1) if len(args) > 2 else -1
    if not 0 <= count <= len(args) - 3 or session.cluster_aware or not session.user.unrestricted:
        return None
    source = backend.redis.scripts.find(args[1])
    keys = args[3 : 3 + count]
    if source is None or source.crossing or not backend.cluster_version:
        return None
    if source.declares_keys is None:  # checking the source counts toward the iteration's budget
        return None
    for key in keys:
        if key < b"\1" or len(key) > backend.max_key_bytes:
            return None
    if count > 1 and not backend.in_one_group(keys):
        return None
    return plan_eval(session, source, args, count, False)


def plan_keyspace_command(session: Session, args: list[bytes]) -> OpsPlan:
    """Plan a command such as ``KEYS`` inside ``MULTI``.

    It is evaluated as if a script had called it, so that it sees the transaction's writes.
    """
    user = session.user
    op = Eval(
        b"",
        b"",
        crosses_groups=True,
        args=tuple(args),
        database=session.database,
        resp3=session.resp3,
        user=b"" if user.unrestricted else _rules_of(user),
    )
    return OpsPlan((op,), partial(_render, None), confined=True)


def _rules_of(user: User) -> bytes:
    """Encode the name and the permissions of ``user``, without its passwords."""
    return pack(User(user.name, selectors=user.selectors))


def _render(_source: Source | None, results: Sequence[Result]) -> Rendered:
    result = results[0]
    reply = (result if result.status is _OK else checked(result)).value or b""
    return reply if len(reply) <= ZERO_COPY_BYTES else (b"", reply, b"")


def _check_numkeys(count: int, args: list[bytes]) -> int:
    """Return ``count``, or raise ``RedisError`` if it is not a valid ``numkeys`` for ``args``."""
    if count > len(args) - 3:
        raise RedisError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise RedisError("ERR Number of keys can't be negative")
    return count


def _eval(by_sha: bool, read_only: bool, session: Session, args: list[bytes]) -> Plan:
    count = _check_numkeys(integer_argument(args[2]), args)
    text = args[1]
    if not by_sha:
        check_size(session.backend, text)
    source = session.backend.redis.scripts.find(text.lower() if by_sha else sha_of(text))
    if source is not None and (by_sha or source.code == text):
        return plan_eval(session, source, args, count, read_only)
    return PendingPlan(partial(_eval_uncached, by_sha, read_only, session, args, count))


async def _eval_uncached(
    by_sha: bool, read_only: bool, session: Session, args: list[bytes], count: int
) -> OpsPlan:
    if not by_sha:
        source = await _load(session, args[1])
        return plan_eval(session, source, args, count, read_only)
    await session.next_tick()  # the script may arrive from another node in this iteration
    if (found := session.backend.redis.scripts.find(args[1].lower())) is None:
        raise RedisError(_NO_SCRIPT)
    return plan_eval(session, found, args, count, read_only)


for _name, _summary in (
    ("eval", "Runs a Lua script."),
    ("eval_ro", "Runs a read-only Lua script."),
    ("evalsha", "Runs a cached Lua script."),
    ("evalsha_ro", "Runs a cached read-only Lua script."),
):
    _flags = f"readonly {_CALL_FLAGS}" if _name.endswith("_ro") else _CALL_FLAGS
    _declare = _command(
        _name, -3, _flags, numkeys_at=2, max_args=MAX_ELEMENT_ARGS, values=1, summary=_summary
    )
    _declare(partial(_eval, "sha" in _name, _name.endswith("_ro")))


# -- the script cache


@_command(
    "script",
    -2,
    "noscript",
    max_args=MAX_NAMES,
    values=2,
    subcommands={"exists": -3, "flush": -2, "kill": 2, "load": 3},
    options="LOAD EXISTS FLUSH KILL",
    summary="Manages the cache of Lua scripts.",
)
def script(session: Session, args: list[bytes]) -> Plan:
    name = args[1].upper()
    if name == b"LOAD":
        return PendingPlan(partial(_script_load, session, args[2]))
    if name == b"EXISTS":
        return PendingPlan(partial(_script_exists, session, args[2:]))
    if name == b"KILL":
        raise RedisError("NOTBUSY No scripts in execution right now.")
    check_flush(args[2:], "ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    return partial(_script_flush, session)


async def _script_load(session: Session, code: bytes) -> bytes:
    source = await _load(session, code)
    # Send the script to the other nodes before the reply, because the client may call it there.
    await session.next_tick()
    await session.next_tick()
    return bulk(source.sha)


async def _script_exists(session: Session, shas: Sequence[bytes]) -> bytes:
    await session.next_tick()  # a script may arrive from another node in this iteration
    return array(integer(sha.lower() in session.backend.redis.scripts) for sha in shas)


async def _script_flush(session: Session) -> bytes:
    """Flush the script cache. Inside ``MULTI``, this runs after the commit, like any ``Steps``."""
    session.backend.redis.scripts.flush()
    await session.next_tick()
    return OK
