"""The pipeline workload, with a check of its string keys after each log entry.

Each write appends a unique value to a string, and no such value may occur twice. A string must have
the expiration time that was set by the last script that appended to it.
"""

import re

from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.pipelines import EXPIRES_MS, PipelineWorkload


class SimPipelineWorkload(PipelineWorkload):
    """A ``PipelineWorkload`` that has access to the log."""

    def __init__(self, target: SimTarget, checker: StateChecker) -> None:
        super().__init__(target)
        checker.entry_listeners.append(self._check_strings)

    def _check_strings(self, applied: AppliedEntry) -> None:
        """Check the tokens and expiration times of the strings that a log entry has changed."""
        group = applied.group
        index = applied.log_index
        for key, entry in applied.change.items() if self._key_sets else ():
            if key.startswith(b"{pipeline-") and key.endswith(b"string") and entry:
                tokens = re.findall(rb"<\d+>", entry.value)
                if len({*tokens}) < len(tokens):
                    details = f"group {group}, entry {index}: {key!r} is {entry.value!r}"
                    self._host.violation("write applied twice", details)
                tokens = [x for x in tokens if x in self.scripted]
                expected = EXPIRES_MS + int(tokens[-1][1:-1]) if tokens else 0
                if entry.date != expected:
                    self._host.violation(
                        "wrong expiration time",
                        f"group {group}, entry {index}: {key!r} with the value {entry.value!r}"
                        f" expires at {entry.date}, expected {expected}",
                    )
