"""The backup workload, extended to check backups against the history of each key and to restore
them.

The type, contents, flags and expiration time of every key must equal those in the timeline
at one position between the request and the response. Only an entry that was condemned when its
group paused may be missing. Some keys of each backup are then restored under new names, and must
equal the originals.
"""

import json
import random
from functools import reduce
from itertools import count
from typing import Final

from msgspec.structs import replace

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.invariants.shadow import is_within
from jepsen_like.simulation.invariants.timeline import KeyState, Timeline
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.plain_values import Plain, plain, with_record
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.backups import BackupWorkload
from raftcache.cache.engine.records import Record, StringRecord, encode_page
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.keyspace.table import Entry
from raftcache.server.http.api.backups import PAGE_TYPE

BOOSTED_POINTS: Final = {"backup pauses a group after others resumed": 0.2}
"""Minimum firing probabilities. A run takes few backups, so these points would rarely fire."""
MAX_RESTORED_BYTES: Final = 2048
"""Size above which a key is not restored, so that restores do not fill the memory."""
_PAGE_HEADER: Final = b"Content-Type: %b\r\n" % PAGE_TYPE.encode()


def _value(records: list[Record]) -> Plain:
    return reduce(with_record, records[1:], with_record(None, records[0]))


def _is_equal(entry: Entry, records: list[Record]) -> bool:
    """Return whether ``entry`` has the value and flags in ``records``."""
    first = records[0]
    if isinstance(first, StringRecord):
        same = type(entry.value) is bytes and entry.value == first.value
        return same and entry.flags == first.flags and len(records) == 1
    return plain(entry.value) == _value(records)


class SimBackupWorkload(BackupWorkload):
    """A ``BackupWorkload`` that has access to the timeline."""

    def __init__(
        self, cluster: Cluster, target: SimTarget, timeline: Timeline, marks: Marks
    ) -> None:
        super().__init__(target)
        self._cluster = cluster
        self._timeline = timeline
        self._marks = marks
        self._origins: dict[Arc, set[int]] = {}
        """Each arc's ``clock_origin_ms`` values during the backup, logged or not."""
        self._condemned: set[tuple[bytes, int]] = set()
        """The keys and versions of the entries that were condemned during the backup."""
        self._unrestored: dict[bytes, list[Record]] = {}
        self._names = (x for n in count() if not target.evicts(x := f"restored{n}"))
        self._sessions = count()
        marks.on_mark.append(self._on_mark)

    def _on_mark(self, name: str) -> None:
        for group in range(self._cluster.groups) if name == "group paused for backup" else ():
            for node, replica in self._cluster.replicas(group):
                if node.process is self._cluster.scheduler.current:
                    self._origins.setdefault(replica.arc, set()).add(
                        replica.proposer.clock_origin_ms
                    )
                    table = replica.machine.cache.table
                    for key, _ in table.condemned(len(table)):
                        if (entry := table.find(key)) is not None:
                            self._condemned.add((key, entry.version))

    def _extra_writes(self, rng: random.Random, account: str) -> list[dict[str, object]]:
        # Transfers are often prepared during a backup, so they also create and delete keys.
        stored, deleted = (f"{{{account}}}{name}" for name in rng.sample("ab", 2))
        option = rng.choice(("flags", "ttl_ms"))
        return [
            {"op": "set", "key": stored, "value": "v", option: rng.randrange(60_000, 90_000)},
            {"op": "delete", "key": deleted},
        ]

    async def _back_up(self, rng: random.Random) -> None:
        self._marks.boosted |= BOOSTED_POINTS
        self._origins = {}
        self._condemned = set()
        await super()._back_up(rng)
        values, self._unrestored = self._unrestored, {}
        if values and self._accounts and not self._stopped:
            await self._restore(rng, values)

    def _check(self, values: dict[bytes, list[Record]], began: int, ended: int) -> None:
        timeline = self._timeline
        first, last = timeline.position_at(began / 1e9 - 1e-6), timeline.position_at(ended / 1e9)

        def matches(key: bytes, state: KeyState) -> bool:
            entry = state.entry
            records = values.get(key)
            if entry is None:
                return records is None
            if records is None and (key, entry.version) in self._condemned:
                return True
            if records is None:  # a write may expire before its second phase
                return state.voted and 0 < entry.deadline <= timeline.time_ms(key)
            times = {entry.deadline and entry.date}
            if entry.deadline and not entry.date:
                origins = (each for arc, each in self._origins.items() if is_within(key, arc))
                times = {
                    entry.deadline + clock_origin_ms for each in origins for clock_origin_ms in each
                }
            return all(x.expires_ms in times for x in records) and _is_equal(entry, records)

        self._host.counts["backed-up keys checked"] += len(values)
        key = timeline.find_conflict({**timeline.states, **values}, matches, first, last)
        if key is None:
            self._unrestored = values
        else:
            self._host.violation(
                "backup not point-in-time",
                f"no instant from {began} to {ended} ns explains the other keys and the records"
                f" {values.get(key)!r:.300} of {key!r}, which had the states"
                f" {timeline.describe(key, first, last)}",
            )

    async def _restore(self, rng: random.Random, values: dict[bytes, list[Record]]) -> None:
        """Restore one key of each type with and without a TTL, check the copies and delete them."""
        samples = {
            (type(records[0]), records[0].expires_ms > 0): records
            for records in rng.sample([*values.values()], len(values))
            if len(encode_page(records)) <= MAX_RESTORED_BYTES
        }
        copies = {
            key: [replace(record, key=key) for record in records]
            for records, key in zip(samples.values(), map(str.encode, self._names), strict=False)
        }
        node = rng.choice(self._host.nodes)
        session = next(self._sessions)
        # The parts of a large collection go in separate pages, as they do in the backup.
        for seq in range(max(map(len, copies.values()), default=0)):
            page = encode_page([records[seq] for records in copies.values() if seq < len(records)])
            path = f"/v1/restore?session=s{session}&time={seq + 1}"
            response = await self._host.http(node, "POST", path, page, headers=_PAGE_HEADER)
            if response.status in (400, 404, 415, 500):
                self._host.violation("unexpected reply", f"POST {path} returned {response}")
            if response.status != 200:
                break
            if json.loads(response.body)["lost"] and not any(
                x[0].expires_ms for x in copies.values()
            ):
                self._host.violation("restore lost records", f"{copies!r:.500}")
        else:
            for key, records in copies.items():
                self._check_restored(key, records)
        if copies:
            operations = [{"op": "delete", "key": key.decode()} for key in copies]
            await self._request(
                rng, "POST", "/v1/batch", json.dumps({"operations": operations}).encode()
            )

    def _check_restored(self, key: bytes, records: list[Record]) -> None:
        entry = self._timeline.current(key)
        unix_ms = self._timeline.unix_ms
        expires_ms = records[0].expires_ms
        if 0 < expires_ms <= unix_ms:
            return
        self._host.counts["restored keys checked"] += 1
        same = (
            entry is not None
            and entry.date == expires_ms
            and bool(entry.deadline) == bool(expires_ms)
            and _is_equal(entry, records)
        )
        if not same:
            details = f"{records!r:.300} was restored as {entry!r:.300}"
            self._host.violation("restored key differs from backup", details)
