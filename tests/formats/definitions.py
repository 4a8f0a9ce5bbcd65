"""The parts of the format that a replay cannot show completely."""

import ast
import hashlib
from collections.abc import Iterator
from functools import reduce
from importlib import import_module
from inspect import getsource
from itertools import product
from operator import or_
from pkgutil import walk_packages
from typing import Any, Final
from unittest.mock import MagicMock

import msgspec
from cryptography import x509
from msgspec import inspect

from raftcache import cache
from raftcache.cache import memory_errors, ops, result_views
from raftcache.cache.engine import participant, records, vote_receipts
from raftcache.cache.keyspace import hash_slots, scan
from raftcache.cache.keyspace.ring import POINTS
from raftcache.cluster import messages, packing, placement
from raftcache.cluster.metadata.users import UserTable
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.txn import manifests, slices
from raftcache.cluster.usage import traffic
from raftcache.cluster.watch import cursors, history
from raftcache.compat.redis.scripting.outcomes import Outcome
from raftcache.raft import messages as wire
from raftcache.raft.log import log_entries
from raftcache.raft.member_list import BootstrapConfig, MemberList, SplitStage
from raftcache.raft.repair.state_check import StateCheck
from raftcache.raft.transport.identity import MembershipState
from raftcache.runtime import mutual_tls
from raftcache.server.acl import passwords, rules
from raftcache.server.acl.user import User
from raftcache.server.http.request import session_scope
from raftcache.storage.data_directory import IdentityFile
from raftcache.storage.format import BlockPayload, encode_block
from raftcache.storage.state_file import LogState
from raftcache.tools.backup.file import BackupHeader, BackupTrailer
from tests.support.cache.machine import apply_command

# -- types

TYPES: Final[dict[str, Any]] = {
    "hello": wire.Hello,
    "introduction": wire.Introduction,
    "raft": reduce(or_, wire.MESSAGE_TYPES),
    "payload": reduce(or_, messages.Message.__subclasses__()),
    "entry": ops.LogCommand,
    "operation": ops.Op,
    "result": ops.Result,
    "cause": ops.Cause,
    "condition": ops.Condition,
    "receipts": ops.EntryReceipts,
    "vote receipt": vote_receipts.VoteReceipt,
    "prepared": participant.PreparedTransaction,
    "manifest": manifests.Manifest,
    "script outcome": Outcome,
    "watch": tuple[history.Versions, history.Events],
    "traffic": traffic.Columns,
    "user": User,
    "member list": MemberList,
    "skip": log_entries.Skip,
    "snapshot header": log_entries.SnapshotHeader,
    "WAL": BlockPayload,
    "identity file": IdentityFile,
    "members file": MembershipState,
    "backup": tuple[BackupHeader, records.Record, BackupTrailer],
}
"""Everything that is sent to a peer or stored, including what is nested in a ``bytes`` field."""
_SHARED: Final = {
    **dict.fromkeys(ops.Op.__args__, "operation"),
    **{TYPES[name]: name for name in ("result", "condition", "member list")},
}
"""Types that are described only under their own name."""


def _describe(path: str, name: str, kind: Any, *, nested: bool = True) -> Iterator[tuple[str, ...]]:
    """Yield the position in the encoding, the name and the form of ``kind`` and of its parts."""
    match kind:
        case inspect.Metadata():
            yield from _describe(path, name, kind.type)
        case inspect.UnionType():
            yield path, name, "union"
            for each in kind.types:
                tag = getattr(each, "tag", None)
                label = getattr(each, "cls", type(each)).__name__
                position = _form(each) if tag is None else f"tag {tag}"
                yield from _describe(f"{path}/{position}", label, each, nested=nested)
        case inspect.StructType() if nested and kind.cls in _SHARED:
            yield path, name, _SHARED[kind.cls]
        case inspect.StructType() | inspect.NamedTupleType() | inspect.DataclassType():
            yield path, name, f"struct, tag {getattr(kind, 'tag', None)}"
            is_array = getattr(kind, "array_like", isinstance(kind, inspect.NamedTupleType))
            for index, field in enumerate(kind.fields):
                position = f"{path}/{index if is_array else field.encode_name}"
                yield from _describe(position, field.name, field.type)
                if field.default is not msgspec.NODEFAULT and not hasattr(field.type, "fields"):
                    yield f"{position}/default", "", repr(msgspec.to_builtins(field.default))
        case inspect.EnumType():
            yield path, name, "enum"
            yield from ((f"{path}/{each.value}", each.name, "member") for each in kind.cls)
        case _:
            yield path, name, _form(kind)
            parts = [getattr(kind, x, None) for x in ("item_type", "key_type", "value_type")]
            for index, part in enumerate(getattr(kind, "item_types", filter(None, parts))):
                yield from _describe(f"{path}/{index}", "", part)


def _form(kind: inspect.Type) -> str:
    form = "Array" if hasattr(kind, "item_type") else type(kind).__name__.removesuffix("Type")
    limits = {
        x: getattr(kind, x, None) for x in ("ge", "gt", "le", "lt", "min_length", "max_length")
    }
    return form + "".join(f" {name}={x}" for name, x in limits.items() if x is not None)


def types() -> dict[str, list[str]]:
    """Return the name and the form at each position."""
    found = (_describe(x, "", inspect.type_info(kind), nested=False) for x, kind in TYPES.items())
    return {path: rest for each in found for path, *rest in each}


def changed_types(old: dict[str, list[str]], new: dict[str, list[str]]) -> list[str]:
    """Describe what was removed, altered or moved. A new name alone is compatible."""
    names = {(path.rpartition("/")[0], name) for path, (name, _) in new.items()}
    return [
        f"{path}: {[name, form]} is now {new.get(path)}"
        for path, (name, form) in old.items()
        if path not in new
        or new[path][1] != form
        or (new[path][0] != name and (path.rpartition("/")[0], name) in names)
    ]


# -- constants

LOCAL_CONSTANTS: Final = {
    "engine.fiber": "*",
    "engine.long_replies": "*",
    "engine.reader": "MAX_READ_WORK _READ_STEPS",
    "engine.records": "PAGE_ROWS PAGE_BYTES",
    "engine.reply_limit": "EAGER_ELEMENTS RESERVE_FACTOR",
    "engine.snapshot": "CHUNK_BYTES VERSION",
    "engine.staging": "*",
    "engine.state_machine": "MAX_CHEAP_BYTES",
    "engine.transaction": "_PARTS_PER_CHECKPOINT",
    "keyspace.glob": "MAX_PATTERN_BYTES _ALL",
    "keyspace.scan": "FETCHED_KEYS FEW_KEYS",
    "keyspace.store": "_CHANGE_BUCKETS _STEPS_PER_MOVE",
    "keyspace.table": "OLDER UNCLASSIFIED CONDEMNED",
    "ops": "MAX_SCAN_BYTES CLIENT_STATUSES",
    "types.allowance": "*",
    "types.btree": "_MAX_CHUNK_ELEMENTS _CHUNK_BYTES _EAGER_ELEMENTS _EAGER_BYTES",
    "types.collection": "_PATCHED_SPLICES",
    "types.member_map": "PAGE_MEMBERS PAGE_BYTES",
    "types.meter": "PAUSE_WORK",
    "types.runs": "*",
}
"""The constants of ``raftcache.cache`` that may differ between replicas. No other one may."""
OTHER_CONSTANTS: Final = {
    "cluster.hint_file": "MAGIC",
    "cluster.metadata.users": "GROUP NO_USERS",
    "cluster.watch.history": "MULTIPLE_VERSIONS",
    "compat.redis.commands.encodings.hyperloglog": "MAX_SPARSE_BYTES",
    "compat.redis.server.commands.keyspace.scan": "POSITION_BITS",
    "config.limits": "MAX_ATOMIC_OPERATIONS",
    "raft.log.apply_record": "APPLYING CRASH_INDEX CRASHES DIVERGED RECORD_BYTES",
    "raft.log.log_entries": "NO_OP COMMAND CONFIGURATION SKIP",
    "raft.member_list": "ALL_INCARNATIONS",
    "raft.messages": "MAGIC PROTOCOL_VERSION",
    "storage.member_file": "HALF_BYTES",
    "tools.backup.file": "MAGIC HEADER PAGE TRAILER",
}


def _names() -> Iterator[tuple[str, str]]:
    for module, names in OTHER_CONSTANTS.items():
        yield from ((module, name) for name in names.split())
    for _, module, _ in walk_packages(cache.__path__, "raftcache.cache."):
        local = LOCAL_CONSTANTS.get(module.removeprefix("raftcache.cache."), "").split()
        for node in ast.walk(ast.parse(getsource(import_module(module)))):
            assigned = node.id if isinstance(node, ast.Name) and type(node.ctx) is ast.Store else ""
            if assigned.isupper() and not {assigned, "*"} & {*local}:
                yield module.removeprefix("raftcache."), assigned


def constants() -> dict[str, Any]:
    """Return the constants that are numbers, short byte strings or sets of either."""
    found: dict[str, Any] = {}
    for module, name in _names():
        value: Any = getattr(import_module(f"raftcache.{module}"), name, None)
        items = value if type(value) in (tuple, frozenset) else (value,)
        if module in OTHER_CONSTANTS or all(
            isinstance(x, int) or (isinstance(x, bytes) and len(x) < 100) for x in items
        ):
            found[f"{module}.{name}"] = sorted(
                repr(int(x) if isinstance(x, int) else x) for x in items
            )
    return {name: value for name, value in found.items() if value != ["None"]}


# -- functions


def _slots() -> Iterator[object]:
    pieces = b"", b"{", b"}", b"job:", b"a:", b"\xff" * 9, b"\0db1:"
    keys = [*map(b"".join, product(pieces, repeat=4))]
    yield [*map(hash_slots.slot_of, keys)]
    for prefixes in (), ("job:*:", "job:", "a:*"):
        slots = SlotMap(POINTS, prefixes)
        yield [*map(slots.slot_of, keys)], slots.groups_of(keys), [*map(slots.group_of, keys)]
    yield [SlotMap(groups).table for groups in (*range(1, 18), 100, POINTS)]


def _placement() -> Iterator[object]:
    for groups, size, zones in product((1, 3, 4, 13), range(1, 8), ((), (0, 0, 1, 1, 2, 0, 2))):
        voters = placement.place_groups(groups, (*"gbcadef"[:size],), min(size, 3), zones[:size])
        yield voters, placement.shared_leaders(voters)
    yield BootstrapConfig(("b", "a"), 2, ("job:",)).digest


def _member_lists() -> Iterator[object]:
    lists = [
        MemberList(revision, replication=replication, groups=groups, split=SplitStage(stage))
        for revision, replication, groups, stage in product(range(3), (1, 3), (2, 3), range(5))
    ]
    yield [first.newer_than(second) for first, second in product(lists, lists)]


def _lock_order() -> Iterator[object]:
    def split() -> Iterator[Any]:
        op = ops.Atomic((*(ops.Get(b"%d" % number) for number in range(3000)),))
        yield (yield from slices.split_into_slices(op, SlotMap(2).group_of, long=True))

    yield [key for each in [*split()][-1] for key in each.all_keys()]


def _frames() -> Iterator[object]:
    payload = messages.payload(messages.RemoveReply(1, "long enough"))
    append = wire.Append(1, 2, 3, 4, 5, [(b"a", 6), (b"long enough", 7)], 8)
    body, attachments = wire.encode_messages([payload, append], 5)
    yield wire.frame(b"body"), msgspec.msgpack.decode(body)[-1], attachments[1:]
    packer = packing.Packer()
    yield [*packer.add(ops.SetMany(())), *packer.extend(ops.SetMany(((b"k", b"v"),)))]
    yield packer.finish(), packing.pack_result(ops.Result(ops.Status.OK, parts=(ops.POSTPONED,)))
    yield log_entries.Skip(1, True).encode(), encode_block(1, 2, 3, b"payload", 4)
    yield LogState.RECOVERING, LogState.COMPLETE, LogState.OUTDATED, LogState.REMOVED


def _results() -> Iterator[object]:
    """Yield the results that are built outside the state machine, and forwarded."""
    views = result_views
    read = ops.Result(ops.Status.OK, 1, b"value")
    yield views.ScanPage.in_hash_order([b"k"], 2, cursor=3, seed=4)
    yield views.ScanPage.in_key_order([b"k"], 2, next_start=b"l", examined=3)
    yield views.LeaseGrant.build(read, session_id=2, lease_ms=3, copy_ttl_ms=4)
    yield views.Vote.as_resent(views.Vote.no(2, fence=3)), memory_errors.with_group(read, 2)


def _cursors() -> Iterator[object]:
    body = cursors.encode_positions([messages.LogPosition(1, 2, 3)])
    yield cursors.encode_cursor(cursors.context_of("cluster", b"prefix"), body)
    yield scan.scan_position(b"key", 5)


def _users() -> Iterator[object]:
    line = b"on >secret %R~a* %W~b ~c &d +@read -get +config|get (~e +set)"
    user = rules.with_rules(User(b"ann", identity=7), line.split())
    yield UserTable.create(2, 3, rules.pack_all({b"ann": user})).encode(), session_scope(user)
    yield passwords.slow_hash(passwords.digest_of(b"secret"), b"5a" * passwords.SALT_BYTES)


def _peer_secret() -> Iterator[object]:
    ca: Any = x509.load_pem_x509_certificate(mutual_tls._from_secrets((b"s",), "c", "n").ca or b"")
    yield ca.subject.public_bytes(), ca.public_key().public_bytes_raw()


def _state_digest() -> Iterator[object]:
    group = MagicMock(id=0, other_voters=["peer"])
    replica = MagicMock(machine=cache.Machine())
    apply_command(replica.machine, ops.LogCommand(0, (), (ops.Set(b"key", b"value"),)))
    group.options.state_check_interval_s = group.runtime.now.return_value = 1
    group.machine.derived_state.return_value = Replica.derived_state(replica)
    group.snapshots.take.return_value = iter([b"snapshot"])
    group.runtime.background.run = lambda step: [*iter(step, False)]
    StateCheck(group).begin()
    yield group.network.send.call_args.args[1].digest


def functions() -> dict[str, str]:
    """Return digests of what each node computes for itself, but all must agree on."""
    return {
        each.__name__: hashlib.sha256(msgspec.msgpack.encode([*each()])).hexdigest()
        for each in (
            *(_slots, _placement, _member_lists, _lock_order, _frames),
            *(_results, _cursors, _users, _peer_secret, _state_digest),
        )
    }
