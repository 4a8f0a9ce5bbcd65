"""Guards for membership changes. ``raftcache.raft.reconfiguration`` describes the rules."""

from typing import Final

from jepsen_like.guards.catalog import Guard
from raftcache.raft.log.log import Log
from raftcache.raft.reconfiguration import Reconfiguration

GUARDS: Final = (
    Guard(
        "one-config-change",
        ("overlapping-changes",),
        (13,),
        "a partitioned leader makes itself the only voter while the others elect a new leader",
        mutant="membership-concurrent-changes",
    ),
    Guard(
        "own-term-config",
        ("overlapping-changes",),
        (13,),
        "two leaders each start a membership change, and the uncommitted change overwrites the"
        " committed one",
        mutant="membership-change-before-term-commit",
    ),
    Guard(
        "config-on-append",
        ("members-after-restart",),
        (13,),
        "a replica that lags in applying uses an old configuration and helps elect a second leader",
        mutant="membership-config-on-apply",
    ),
    Guard(
        "config-rollback",
        (),
        (13,),
        "a replica keeps using a configuration that was truncated from its log, and waits for"
        " votes from the wrong voters",
        mutant="membership-no-config-rollback",
    ),
    Guard(
        "snapshot-voters",
        ("members-after-restart",),
        (13,),
        "a replica keeps its old configuration after installing a snapshot, electing two leaders",
        ((Log, "_load_configuration", lambda self, header: None),),
    ),
    Guard(
        "quorum-catch-up",
        (),
        (13,),
        "a group becomes permanently unavailable because too many new voters are still catching up",
        ((Reconfiguration, "_caught_up", lambda self, node: True),),
    ),
    Guard(
        "non-voting-learner",
        (),
        (1, 13),
        "an entry is committed although only the leader and a learner have it",
        mutant="membership-learner-in-quorum",
    ),
    Guard(
        "bootstrap-once",
        ("amnesia",),
        (6, 13),
        "a group's initial voters, since replaced, restart without data and bootstrap the group"
        " a second time",
        mutant="membership-bootstrap-twice",
    ),
    Guard(
        "lease-config-change",
        (),
        (9, 13),
        "new voters elect a leader that does not know of a lease, and its holder misses writes",
        mutant="lease-outlives-configuration",
    ),
    Guard(
        "leader-removal",
        (),
        (13,),
        "a leader that removed itself has the longest log, cannot lead, and blocks all elections",
        mutant="membership-leader-removes-itself",
    ),
    Guard(
        "delete-after-commit",
        (),
        (13,),
        "a node deletes its replica just as the replica becomes a voter",
        mutant="membership-delete-before-commit",
    ),
)
