"""Type stubs for the C extension.

The Python implementations document the behavior. `make lint` compares the names and attributes here
with the built module. C functions have no signatures at run time, so update those by hand.

The extension imports nothing from the layers above it. It receives their types at run time, through
`set_operations` and `declare_collection`.
"""

from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MemberDescriptorType
from typing import Any, ClassVar, Final, Self, TypeAlias, TypeVar, final, overload, type_check_only

from typing_extensions import disjoint_base

from raftcache.cache.keyspace import table
from raftcache.cache.keyspace.eviction import Ghosts
from raftcache.cache.ops import Change, Get, Op, Query, Read, ReadUnchanged, Result, Status, Write
from raftcache.cache.types.collection import Collection

MAX_GROUPS: Final[int]
MAX_CALL_ARGS: Final[int]
REDIS_COMMANDS: Final[list[str]]
MEMCACHED_COMMANDS: Final[list[tuple[str, int]]]
SOURCE_CHECKSUM: Final[int]

# -- registration and limits

def set_operations(
    encode: Callable[[object], bytes],
    get: type[Get],
    read_unchanged: type[ReadUnchanged],
    query: type[Query],
    light: frozenset[type],
    decode_op: Callable[[bytes], Op],
    decode_request: Callable[[bytes], Read | Write],
    result: type[Result],
    statuses: tuple[Status, ...],
    decode_result: Callable[[bytes], Result],
    /,
) -> None: ...
def declare_command(name: str, arity: int, writes: bool, /) -> None: ...
def set_change_type(kind: type[Change], /) -> None: ...
def set_overlay_types(
    overlay: type,
    pending: type,
    entry: type,
    denyoom: frozenset[str],
    operations: tuple[type, ...],
    /,
) -> None: ...
def evaluate(overlay: object, op: object, /) -> Result | None: ...
def change_of(
    key: bytes, stored: object, pending: object, base: int, time_ms: int, /
) -> Change | None: ...
def call_command(
    evaluate: Callable[[Any], Result],
    args: list[bytes],
    resp3: bool,
    database: int,
    read_only: bool,
    max_key_bytes: int,
    max_value_bytes: int,
    /,
) -> bytes | Results | None:
    """Run a command for a script, by passing each of its operations to ``evaluate``.

    Returns:
        The reply, or the results if Python must render them. None if nothing was evaluated, because
        the fast path does not support the command, or the command must be rejected.
    """

def declare_collection(
    kind: type[Collection], number: int, queue: bool, slots: list[MemberDescriptorType], /
) -> None: ...
def inline_form(collection: Collection, /) -> bytes: ...
def set_knob(name: str, value: int, /) -> int: ...
def count_blocks() -> int: ...
def allocated_bytes() -> int: ...
def slab_block_bytes() -> int: ...
def fragmented_bytes() -> int: ...
def drain_slabs(enabled: bool, /) -> None: ...
def release_slabs(limit: int, /) -> None: ...
def free_elements(limit: int, /) -> bool: ...

# -- keys and values

def group_of(key: bytes, slot_map: bytes, /) -> int: ...
def groups_of(keys: Iterable[bytes], slot_map: bytes, /) -> list[int]: ...
def glob_matches(pattern: bytes, text: bytes, /) -> bool: ...
def combine(name: bytes, values: list[bytes], /) -> bytes: ...
def count_bits(value: bytes, begin: int, end: int, /) -> int: ...
def crc64(data: bytes, crc: int = 0, /) -> int: ...
def expand(data: bytes, size: int, /) -> bytes | None: ...

# -- operations and results
# Both classes implement the sequence protocol, but not `index` and `count`.

@final
class CommandBatch(Sequence[Op]):
    def __new__(cls, ops: Iterable[Op] = ..., /) -> Self: ...
    def __len__(self) -> int: ...
    def __getitem__(self, index: int, /) -> Op: ...  # type: ignore[override]  # no slices
    @property
    def size(self) -> int: ...
    @property
    def heavy(self) -> int: ...
    @property
    def changes(self) -> int: ...
    @property
    def writes(self) -> int: ...
    @property
    def idempotent(self) -> int: ...
    def extend(self, ops: Iterable[Op], /) -> None: ...
    def encode(self) -> bytes: ...

@final
class Results(Sequence[Result]):
    def __new__(cls, results: Iterable[Result] = ..., /) -> Self: ...
    def __len__(self) -> int: ...
    @overload
    def __getitem__(self, index: int, /) -> Result: ...
    @overload
    def __getitem__(self, index: slice, /) -> list[Result]: ...
    @property
    def locked(self) -> int: ...
    @property
    def has_memory_error(self) -> bool: ...
    @property
    def size(self) -> int: ...
    def append(self, result: Result, /) -> None: ...
    def encode(self) -> bytes: ...

def encode_entry(
    now_ms: int,
    touched: tuple[bytes, ...],
    batches: list[CommandBatch],
    epoch_ms: int,
    min_version: int = 0,
    /,
) -> bytes: ...
def decode_entry(
    payload: bytes | memoryview, batches: list[CommandBatch] | None, /
) -> tuple[int, tuple[bytes, ...], CommandBatch, int, int] | None: ...
def decode_commands(data: bytes | memoryview, /) -> CommandBatch: ...
def find_locked(commands: CommandBatch, locks: Mapping[bytes | str, bytes], /) -> list[int]: ...
def find_prefixed_writes(commands: CommandBatch, prefixes: tuple[bytes, ...], /) -> list[int]: ...
def decode_results(data: bytes, /) -> Results: ...

_T = TypeVar("_T")

# -- the keyspace

@final
class Meter:
    def __new__(cls, pause: Callable[[], object] | None = None, /) -> Self: ...
    @property
    def steps(self) -> int: ...
    @property
    def bytes(self) -> int: ...
    @property
    def work(self) -> int: ...
    def allow(self, steps: int, size: int, /) -> None: ...
    def run(self, function: Callable[..., _T], /, *args: Any) -> _T: ...

def charge(steps: int, size: int, /) -> None: ...
def set_limit_error(factory: Callable[[int, bool], Exception], /) -> None: ...

@final
class Elements:
    changed: bool
    def __new__(cls) -> Self: ...
    def __len__(self) -> int: ...
    @property
    def size(self) -> int: ...
    def copy(self) -> Elements: ...
    @property
    def origin(self) -> bytes | None: ...
    def tracked(self, origin: bytes, /) -> Elements: ...
    def splices(self, origin: bytes | None, /) -> bytes: ...
    def patch(self, splices: bytes, offset: int = 0, limit: int = ..., /) -> int: ...
    def get(self, key: bytes, /) -> bytes | None: ...
    def has(self, key: bytes, /) -> bool: ...
    def rank(self, key: bytes, /) -> int: ...
    def assign(self, key: bytes, value: bytes = b"", /) -> bool: ...
    def discard(self, key: bytes, /) -> bool: ...
    def size_between(self, start: int, stop: int, /) -> int: ...
    def put(self, key: bytes, value: bytes = b"", /) -> bytes | None: ...
    def remove(self, key: bytes, /) -> bytes | None: ...
    def at(self, rank: int, /) -> tuple[bytes, bytes]: ...
    def insert(self, rank: int, key: bytes, value: bytes = b"", /) -> None: ...
    def replace(self, rank: int, key: bytes, value: bytes = b"", /) -> None: ...
    def extend(self, keys: Sequence[bytes], values: Sequence[bytes], /) -> None: ...
    def delete(self, start: int, stop: int, /) -> None: ...
    def items(self, start: int = 0, stop: int = ..., /) -> list[tuple[bytes, bytes]]: ...
    def keys(self, start: int = 0, stop: int = ..., /) -> list[bytes]: ...
    def values(self, start: int = 0, stop: int = ..., /) -> list[bytes]: ...
    def find(
        self, key: bytes, start: int = 0, stop: int = ..., reverse: bool = False, skip: int = 0
    ) -> int: ...

# A struct sequence with the fields of `table.Entry`. It is declared as a subclass so that callers
# handle one type, but it has none of the named tuple's methods, such as `_replace`.
@final
class Entry(table.Entry):
    n_fields: ClassVar[int]
    n_sequence_fields: ClassVar[int]
    n_unnamed_fields: ClassVar[int]

@final
@type_check_only
class Frozen:
    @property
    def split(self) -> int: ...
    @property
    def entries(self) -> int: ...
    @property
    def pinned(self) -> int: ...
    @property
    def unclassified(self) -> int: ...
    @property
    def unclassified_pinned(self) -> int: ...
    @property
    def older(self) -> int: ...
    def keys(self, limit: int, /) -> list[bytes]: ...
    def read(self, pinned: bool, entries: int, size: int, /) -> table.Columns: ...

@final
class Table:
    time_ms: int
    entry_bytes: int
    budget: int
    age: int
    evictions: int
    evictions_early: int
    expirations: int
    hits: int
    misses: int
    has_pinned: bool
    version: int
    cleared: int
    ghosts: Ghosts
    created: list[bytes] | None
    evicted: list[bytes] | None
    changed: list[bytes] | None
    events: list[tuple[str, bytes]] | None
    removals: dict[int, int]  # reading returns a copy
    def __new__(cls, policy: str, ghosts: Ghosts) -> Self: ...
    def __len__(self) -> int: ...
    def __contains__(self, key: bytes, /) -> bool: ...
    @property
    def policy(self) -> str: ...
    @property
    def creations(self) -> int: ...
    @property
    def used(self) -> int: ...
    @property
    def evictable(self) -> int: ...
    @property
    def pinned(self) -> int: ...
    @property
    def pinned_bytes(self) -> int: ...
    @property
    def unclassified(self) -> int: ...
    @property
    def unclassified_bytes(self) -> int: ...
    @property
    def volatile(self) -> int: ...
    @property
    def held_for_snapshots(self) -> int: ...
    def databases(self) -> list[tuple[int, int, int]]: ...
    def get(self, key: bytes, /) -> Entry | None: ...
    def find(self, key: bytes, /) -> Entry | None: ...
    def random_key(self, draw: int, /) -> bytes | None: ...
    def oldest(self) -> tuple[bytes, int] | None: ...
    def store(
        self, key: bytes, entry: table.Entry, pinned: bool, space_reserved: bool, /
    ) -> bool: ...
    def edit(self, key: bytes, edit: table.Edit, pinned: bool, space_reserved: bool, /) -> None: ...
    def remove(self, key: bytes, /) -> bool: ...
    def remove_expired(self, key: bytes, /) -> None: ...
    def missing_since(self, key: bytes, /) -> int: ...
    def record_removal(self, key: bytes, version: int, /) -> None: ...
    def drop(self, limit: int, /) -> bool: ...
    def reclaim(self, limit: int, /) -> None: ...
    def shrink(self, limit: int, /) -> None: ...
    def defragment(self, work: int, /) -> bool: ...
    def touch(self, keys: Iterable[bytes], /) -> None: ...
    def record_access(self, key: bytes, generation: int, /) -> bool: ...
    def evict_for(self, needed: int, spared: Iterable[bytes], /) -> None: ...
    def evict(self, limit: int, /) -> None: ...
    def frequency(self, key: bytes, /) -> int: ...
    def is_unclassified(self, key: bytes, /) -> bool: ...
    def change_policy(self, policy: str, /) -> None: ...
    def classify(self, limit: int, is_pinned: Callable[[bytes, Entry], bool] | None, /) -> None: ...
    def expire(self, limit: int, /) -> None: ...
    def next_deadline(self) -> int: ...
    def add(
        self, key: bytes, entry: table.Entry, pinned: bool, queue: int, mark: int, /
    ) -> None: ...
    def freeze(self) -> Frozen: ...
    def run(
        self,
        commands: CommandBatch,
        start: int,
        stop: int,
        results: Results | None,
        epoch_ms: int,
        changes: array[int],
        scope: int,
        protected_prefixes: tuple[tuple[bytes, ...], ...],
        protected_names: tuple[tuple[bytes, ...], ...],
        refresh_leases: dict[int, Any],  # only its keys are used
        meter: Meter,
        max_work: int,
        sessions: tuple[table.AnyTable, int, int, int],
        locks: Mapping[bytes | str, bytes],
        /,
    ) -> int: ...
    def prepare(
        self,
        ops: Sequence[Op],
        independent: bool,
        max_reply_bytes: int,
        epoch_ms: int,
        refresh_leases: dict[int, Any],
        entry_type: type[table.Entry],
        /,
    ) -> tuple[tuple[Result, ...], tuple[tuple[bytes, table.Entry | None], ...], int] | None: ...
    def build(
        self, changes: tuple[Change, ...], reads: tuple[tuple[bytes, int], ...], steps: int, /
    ) -> tuple[tuple[tuple[bytes, Any], ...], int] | None: ...
    def commit(
        self,
        entries: tuple[tuple[bytes, Any], ...],
        changes: array[int],
        scope: int,
        protected_prefixes: tuple[tuple[bytes, ...], ...],
        protected_names: tuple[tuple[bytes, ...], ...],
        /,
    ) -> bool: ...
    def read(
        self,
        commands: CommandBatch,
        start: int,
        results: Results,
        now_ms: int,
        epoch_ms: int,
        changes: array[int],
        known_from: int,
        generation: int,
        limit: int,
        accessed: list[bytes],
        /,
    ) -> tuple[int, bool]: ...

# -- the fast path

# The listener's `Client` subclass, and the result of `FastPath.plan`. The extension only passes
# these objects back to callbacks.
_Connection: TypeAlias = Any
_Plan: TypeAlias = Any

@disjoint_base
class Client:
    fastpath: FastPath | None
    write: Callable[[bytes], object] | None
    writelines: Callable[[list[bytes]], object] | None
    fastpath_eligible: bool
    readable: tuple[bytes, ...] | None
    writable: tuple[bytes, ...] | None
    authorization: bytes | None
    session_scope: bytes | None
    denied: bytes | None
    protocol: int
    received_commands: bool
    resp3: bool
    cluster_aware: bool
    database: int
    python_has_input: bool
    disconnected: bool
    @property
    def unparsed(self) -> bytes | None: ...
    @property
    def last_command(self) -> int: ...
    @property
    def pending_operations(self) -> int: ...
    def data_received(self, data: bytes, /) -> None: ...
    def release_input(self) -> None: ...

@final
@type_check_only
class Callers:
    def __len__(self) -> int: ...
    @property
    def routed(self) -> int: ...
    def disconnected(self) -> list[bool]: ...
    def pipeline_lengths(self) -> list[int]: ...
    def select(self, indexes: Sequence[int], /) -> Callers: ...
    def pipelines(self) -> list[tuple[_Connection, list[bytes], int]]: ...

@final
class FastPath:
    traces: bool
    max_idempotency_key_bytes: int
    lease_until: float
    hosts: set[bytes]
    date: bytes
    errors: tuple[bytes | None, ...] | None
    plan: (
        Callable[
            [_Connection, list[list[bytes]]], tuple[_Plan, tuple[Read | Write, ...], bool] | None
        ]
        | None
    )
    render: Callable[[_Plan, list[Result]], bytes | tuple[object, ...]] | None
    needs_evaluation: Callable[[Read | Write], bool] | None
    known_versions: Callable[[], list[int]] | None
    fall_back: Callable[[_Connection, bytes], object] | None
    received_bytes: int
    sent_bytes: int
    def __new__(
        cls,
        submit: Callable[[int, CommandBatch, Callers, int], object],
        render_reply: Callable[[_Connection, bytes, list[Result]], bytes | tuple[object, ...]],
        at_end_of_tick: Callable[[Callable[[], None]], object],
        now: Callable[[], float],
        group_of_slot: bytes | None,
        groups: int,
        max_key_bytes: int,
        max_value_bytes: int,
        max_response_bytes: int,
    ) -> Self: ...
    @property
    def led_groups(self) -> bytearray: ...
    def end_tick(self) -> None: ...
    def finish(
        self, callers: Callers, results: Iterable[Result], may_retry: bool, late: bool, /
    ) -> list[tuple[int, int]]: ...

# -- replies

@final
class ReplyEncoder:
    def __new__(
        cls,
        reply: object,
        resp3: bool,
        max_elements: int,
        max_bytes: int,
        open: Callable[[Any, bool], tuple[bytes, Iterable[Any] | None]],
        /,
    ) -> Self: ...
    def __iter__(self) -> Self: ...
    def __next__(self) -> bytes: ...

# -- the write-ahead log

@final
class BlockWriter:
    def __new__(cls) -> Self: ...
    def fileno(self) -> int: ...
    def write(self, file: int, block: bytes, offset: int, /) -> None: ...
    def take(self) -> int: ...

@final
class LuaBridge:
    """C versions of the most frequently called Lua functions, for a state that has a watchdog.

    The constructor defines the Lua table ``bridge`` (see ``sandbox.lua``). The object must remain
    referenced while the state runs scripts. See ``LuaWatchdog`` for the arguments.
    """

    script_resp3: bool
    """Whether the script has selected RESP3, which leaves all replies to Python."""

    def __new__(cls, library: str, thread: int, watchdog: LuaWatchdog, /) -> LuaBridge: ...
    def begin(
        self,
        call_node: Callable[[int, list[bytes]], bytes],
        on_error: Callable[[BaseException], bytes | None],
        client_resp3: bool,
        /,
    ) -> None:
        """Prepare for a script.

        Args:
            on_error: Converts an exception of ``call_node`` to an error reply, or returns None if
                the script must stop.
        """

    def end(self) -> None:
        """Release the references to the script's objects."""

@final
class LuaWatchdog:
    """Limits the memory of a Lua state, and the time between calls of its hook.

    The constructor defines the Lua function ``attach_watchdog``. The main thread must call it once,
    after ``debug.sethook``.

    Args:
        library: Path of the loaded shared library that contains Lua 5.1.
        thread: Address of any coroutine of the state.
        timed: Whether to read the clock. If not, only instructions are counted.

    Raises:
        OSError: The library does not export the Lua API.
    """

    armed: bool
    """Whether the limits are enforced and the hook is called."""

    def __new__(cls, library: str, thread: int, timed: bool, /) -> LuaWatchdog: ...
    @staticmethod
    def define_dispatch(library: str, thread: int, /) -> None:
        """Define the Lua function ``dispatch_by_count``, which needs no watchdog."""

    def arm(self, max_bytes: int, /) -> None:
        """Reset ``steps`` and ``exceeded``, and let the heap grow by at most ``max_bytes``."""

    def note_collection(self) -> None:
        """Record that a full garbage collection has ended."""

    @property
    def needs_collection(self) -> bool:
        """Whether the heap or a hash chain of strings has grown much since ``note_collection``."""

    @property
    def steps(self) -> int: ...
    @property
    def exceeded(self) -> bool: ...
