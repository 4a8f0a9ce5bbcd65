"""The scenarios and conditions of the model."""

from dataclasses import dataclass
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Scenario:
    """The bounds of one search."""

    fault: Literal["none", "loss", "rollback"]
    nodes: int
    first_voters: int
    """The other nodes start as learners."""
    min_voters: int = 3
    terms: int = 2
    entries: int = 2
    """Length of a log, including no-ops and configurations."""
    writes: int = 0
    """Highest index of a write."""
    changes: int = 0


SCENARIOS: Final = {
    "rollback": Scenario("rollback", nodes=3, first_voters=3, terms=3, writes=1),
    "loss": Scenario("loss", nodes=3, first_voters=3, terms=3, writes=1),
    "loss-of-five": Scenario("loss", nodes=5, first_voters=5, entries=1, writes=1),
    "two-voters": Scenario(
        "rollback", nodes=3, first_voters=2, min_voters=2, entries=3, writes=1, changes=1
    ),
    "shrink": Scenario("loss", nodes=4, first_voters=4, min_voters=2, changes=2),
    "rival-changes": Scenario("none", nodes=4, first_voters=4, terms=3, changes=2),
    "shrink-five": Scenario("none", nodes=5, first_voters=5, changes=2),
    "move": Scenario("rollback", nodes=4, first_voters=3, entries=3, changes=2),
}

CONDITIONS: Final = {
    "RESTART_WAITS": "rollback",
    "RESTART_NO_CONFIRM": "rollback",
    "RESTART_NO_REPLY": "move",
    "RESTART_ALL_CONFIGS": "move",
    "RESTART_ALL_MEMBERS": "two-voters",
    "RESTART_ENTERS_TERM": "rollback",
    "RESTART_LATER_VOTE": "rollback",
    "RESTART_LOGS": "rollback",
    "CONFIRMED_QUORUM": "loss",
    "CONFIRMED_TERM": "loss",
    "RECOVERY_CATCHES_UP": "loss",
    "INCARNATIONS": "loss-of-five",
    "READ_OWN_TERM": "loss",
    "READ_VOTERS_ONLY": "shrink",
    "READ_NOT_RECOVERING": "loss",
    "CHANGE_OWN_TERM": "rival-changes",
    "CHANGE_SETTLED": "shrink-five",
    "COMMIT_WITH_CHANGE": "two-voters",
}
"""For each condition, a scenario that has a counterexample without it."""

WITHOUT_COUNTEREXAMPLE: Final = ("RECOVERY_VOTES", "RECONNECT_FORGETS")
"""The remaining conditions. The code may need them for what the model omits."""
