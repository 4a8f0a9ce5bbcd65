"""Catalog of the defects in the Raft library PySyncObj 0.3.17, and of raftcache's guarantees.

Each defect was reproduced with a script.
"""

from dataclasses import dataclass
from typing import Any, Final

Patch = tuple[Any, str, Any]
"""A monkeypatch: (class or module, attribute name, replacement)."""

DEFECTS: Final = {
    "late-acks": (
        "acknowledgments carry no term, so a delayed one can commit an entry that only a"
        " minority has"
    ),
    "truncating-appends": "an append truncates all later entries even if they match",
    "repeated-appends": "every acknowledgment makes the leader resend the entries in flight",
    "oversized-appends": "a message can exceed its size limit by a whole entry",
    "unverified-commit": "a follower commits entries that it has not compared with the leader's",
    "linear-commit": "a new leader examines every entry after its commit index",
    "unbounded-apply": "all committed entries are applied in one tick",
    "amnesia": "the in-memory journal loses the term, vote and log on restart",
    "unsynced-votes": "the term and vote are not synced to disk, and read errors are ignored",
    "stored-commit-index": "the stored commit index may be beyond the end of the log",
    "discarded-journal": "loading a snapshot discards a journal that extends beyond it",
    "in-place-compaction": "compaction rewrites the journal in place",
    "compaction-to-memory": (
        "without a dump file, the journal is compacted into a snapshot that exists only in memory"
    ),
    "short-offsets": "journal offsets are only 4 bytes wide",
    "unsynced-entries": "entries are acknowledged before they are synced",
    "no-checksums": "there are no checksums, and a corrupt dump is ignored",
    "duplicate-votes": "duplicate votes from one voter are counted",
    "no-pre-vote": "there is no pre-vote, and a partitioned leader serves reads for 30 s",
    "snapshot-commits": "a snapshot chunk advances the commit index without checking the log",
    "failed-installs": "a snapshot is acknowledged even if its installation failed",
    "older-snapshots": "an older snapshot overwrites newer state",
    "overlapping-changes": "two membership changes can overlap",
    "unchecked-membership": (
        "membership entries are accepted from any sender, even if membership changes are disabled"
    ),
    "callback-exceptions": "a callback exception makes an entry apply twice or endlessly",
    "false-failures": "a command that may still be applied is reported as failed, or hangs",
    "split-entries": "log entries larger than 64 KiB cause exceptions",
    "snapshot-flood": (
        "the leader sends a follower 50,000 snapshot-in-progress messages per PySyncObj tick"
    ),
    "network-pickles": (
        "pickles are accepted from any connection, nodes do not authenticate, and frame size is"
        " unlimited"
    ),
    "replayed-frames": "a replayed frame is accepted",
    "members-after-restart": "the configuration is incorrect after a restart",
    "stuck-transfer": "a failed leadership transfer makes a follower ignore heartbeats",
    "reused-request-ids": "request IDs are reused, so a lost command may be reported as successful",
    "slow-backtracking": "a follower with a conflicting log backtracks one entry per heartbeat",
    "pipelined-conflicts": "a follower with a conflicting log never catches up under pipelining",
    "non-member-exceptions": (
        "a delayed message from a node that is no longer a member raises an exception"
    ),
}

GUARANTEES: Final = {
    1: (
        "acknowledgments from another term, from another connection, or from before the follower"
        " restarted do not count"
    ),
    2: "matching entries are not truncated, and committed entries never are",
    3: "a vote counts once per member and term, and is durable before it is sent",
    4: "nothing is acknowledged before it is durable",
    5: (
        "a torn WAL tail is discarded, other corruption stops the node, and the term and vote"
        " persist"
    ),
    6: "a node that has lost its data does not participate in its groups until it has recovered",
    7: "a rejoining node does not depose a leader, and a partitioned leader steps down",
    8: "a crashed leader is replaced immediately",
    9: "reads are linearizable, leases tolerate clock drift, and staleness is bounded",
    10: "every proposal completes, and never with an incorrect outcome",
    11: "received data is never unpickled, nodes authenticate, and frame size is limited",
    12: (
        "clusters and nodes are identified by IDs in their data directories, not by their settings"
    ),
    13: "all other guarantees hold during membership changes",
}


def noop(*_args: Any, **_kwargs: Any) -> None:
    pass


@dataclass(frozen=True, slots=True)
class Guard:
    """A guard. ``defects`` and ``guarantees`` are keys of ``DEFECTS`` and ``GUARANTEES``."""

    name: str
    defects: tuple[str, ...]
    guarantees: tuple[int, ...]
    failure: str
    """Description of the failure that occurs without the guard."""
    patches: tuple[Patch, ...] = ()
    """Monkeypatches that disable this safety mechanism, unless a mutant does."""
    mutant: str = ""
    """Name of the mutant (see ``jepsen_like.mutants``) that disables this safety mechanism."""


@dataclass(frozen=True, slots=True)
class AvoidedDefect:
    """PySyncObj defects that cannot occur, because the engine avoids the affected code."""

    name: str
    defects: tuple[str, ...]
    guarantees: tuple[int, ...]
    reason: str


AVOIDED_DEFECTS: Final = (
    AvoidedDefect(
        "no-member-changes",
        ("overlapping-changes", "unchecked-membership", "members-after-restart"),
        (3,),
        "PySyncObj is given the voters of the latest configuration entry; its own membership"
        " changes are never used",
    ),
    AvoidedDefect(
        "opaque-commands",
        ("stored-commit-index", "unchecked-membership", "network-pickles"),
        (4, 11),
        "PySyncObj passes every entry to the group without interpreting it, and its commit index"
        " starts at the restored snapshot",
    ),
    AvoidedDefect(
        "tls-records",
        ("replayed-frames",),
        (11,),
        "PySyncObj's transport is not used; frames are sent over TLS, which rejects replayed"
        " records",
    ),
    AvoidedDefect(
        "immediate-campaign",
        ("stuck-transfer",),
        (7,),
        "raftcache makes PySyncObj start an election as soon as a leadership transfer request"
        " (timeout_now) arrives, so the request never stays pending",
    ),
    AvoidedDefect(
        "paced-replication",
        ("repeated-appends", "snapshot-flood", "pipelined-conflicts"),
        (2,),
        "PySyncObj builds one AppendEntries on request and announces no snapshots. A leader sends"
        " each entry once per connection, and pipelines only after the follower has accepted a"
        " first AppendEntries",
    ),
    AvoidedDefect(
        "verified-commit",
        ("unverified-commit", "linear-commit"),
        (2,),
        "a follower's engine receives a commit index only up to the last entry of the message,"
        " and a leader's engine examines only the entries of its own term",
    ),
    AvoidedDefect(
        "custom-storage",
        ("compaction-to-memory", "short-offsets", "failed-installs"),
        (4, 5),
        "PySyncObj's journal, dump file, compaction and snapshot transfer are never used",
    ),
    AvoidedDefect(
        "custom-forwarding",
        ("false-failures", "reused-request-ids"),
        (10,),
        "raftcache's router forwards operations to the leader, so PySyncObj's request forwarding"
        " is never used",
    ),
    AvoidedDefect(
        "applied-once",
        ("callback-exceptions", "unbounded-apply"),
        (10,),
        "PySyncObj applies one entry on request and never retries it; if the state machine raises"
        " an exception, the replica stops at that entry",
    ),
    AvoidedDefect(
        "unsplit-entries",
        ("split-entries", "oversized-appends"),
        (2,),
        "an entry of any size is sent in one message, and only a message with a single entry can"
        " exceed the size limit",
    ),
    AvoidedDefect(
        "no-pickle",
        ("network-pickles",),
        (11,),
        "messages are decoded into a closed set of types, and PySyncObj unpickles nothing",
    ),
    AvoidedDefect(
        "snapshot-keeps-log",
        ("discarded-journal",),
        (4, 5),
        "PySyncObj never sees a snapshot, so it never discards the log because of one",
    ),
)
