"""``SORT`` with ``BY`` or ``GET`` patterns.

Patterns can refer to keys in any group. The command therefore runs on local copies of the cache
entries, as a script does, and is retried if any of those entries changes before the commit.
"""

from __future__ import annotations

from dataclasses import fields
from functools import partial
from typing import Any

from raftcache.cache.commands import COMMANDS_BY_NAME, Args, CommandSpec, operation_for
from raftcache.cache.commands.plans import OpsPlan, render_call, stored_key
from raftcache.cache.commands.replies import encode_reply
from raftcache.cache.commands.sort import SortOptions, as_list
from raftcache.cache.commands.spec import TABLE
from raftcache.cache.databases import PREFIXES, database_of
from raftcache.cache.engine.draft import Workspace
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Delete, Get, Import, Status
from raftcache.cache.types.collection import pack
from raftcache.server.resp.plans import Job, JobBudget, Plan
from raftcache.server.resp.replies import RedisError, checked, error, integer
from raftcache.server.resp.session import Session


class SortJob(Job):
    """A ``SORT`` command with ``BY`` or ``GET`` patterns, executed with optimistic concurrency
    control.

    ``keys`` holds the source key and the optional ``STORE`` destination.
    """

    def __init__(self, session: Session, keys: list[bytes], sorting: SortOptions) -> None:
        self._declared = [stored_key(session.database, key) for key in keys]
        super().__init__(self._declared[:])
        self._sorting = sorting
        self._database, self._resp3 = session.database, session.resp3

    def run(self, state: Workspace, budget: JobBudget) -> bytes:
        return state.cache.meter.run(self._sort, state, budget)

    def _sort(self, state: Workspace, budget: JobBudget) -> bytes:
        source, *destination = self._declared
        state.run([Get(source)])
        entry = state.live(source)
        lookup = partial(self._lookup, state, budget)
        try:
            items = self._sorting.apply(None if entry is None else entry.value, Args(), lookup)
            for key in destination:
                checked(state.run([Import(key, pack(as_list(items))) if items else Delete(key)])[0])
        except LimitError:
            raise
        except RedisError as exc:
            return error(str(exc))
        return integer(len(items)) if destination else encode_reply(items, self._resp3) or b""

    def _lookup(
        self, state: Workspace, budget: JobBudget, name: bytes, field: bytes
    ) -> bytes | None:
        key = PREFIXES[self._database] + name
        if database_of(key) != self._database:
            return None
        if field:
            (result,) = state.run(
                [operation_for(COMMANDS_BY_NAME["hget"], (name, field), self._database)]
            )
            if result.status is Status.LIMIT_EXCEEDED:
                checked(result)
            reply = result.value or b""
            value = reply.partition(b"\r\n")[2][:-2] if reply.startswith(b"$") else None
        else:
            (result,) = state.run([Get(key)])
            value = result.value if result.status is Status.OK else None
        budget.spend(len(value or b""))
        return value


class _SortSpec(CommandSpec):
    def plan(self, caller: Any, args: list[bytes]) -> Plan:
        sorting = SortOptions.parse(args[2:], may_store=self.writes)
        if not sorting.has_patterns:
            return OpsPlan((self.operation(caller, args),), render_call)
        return SortJob(caller, self.keys(args), sorting)


for _name in (b"SORT", b"SORT_RO"):
    TABLE[_name] = _SortSpec(
        **{x.name: getattr(TABLE[_name], x.name) for x in fields(CommandSpec) if x.init}
    )
