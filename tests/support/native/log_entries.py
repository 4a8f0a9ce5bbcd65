"""Helper that applies a log entry in C and in Python and compares the outcomes."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import decode_entry
from raftcache.cache.ops import LogCommand
from tests.support.cache.machine import apply_payload
from tests.support.cache.strategies import snapshot_of
from tests.support.native.codecs import decode_command


def assert_applied_identically(data: bytes) -> None:
    """Assert that C and Python produce the same results and state for the entry ``data``."""
    try:
        entry = decode_entry(data)
        apply_payload(Machine(shortcuts=False), data, None)  # also decodes the receipts
    except ValueError:
        for machine in (Machine(), Machine(shortcuts=False)):
            before = snapshot_of(machine)
            with pytest.raises(ValueError, match="cannot decode"):
                apply_payload(machine, data, None)
            assert snapshot_of(machine) == before
        return
    now_ms, touched, ops, *rest = entry
    assert LogCommand(now_ms, touched, (*ops,), *rest) == decode_command(data)
    for proposed in (None, [entry[2]]):  # follower, then leader
        native = Machine()
        python = Machine(shortcuts=False)
        actual = apply_payload(native, data, proposed)
        expected = apply_payload(python, data, proposed)
        assert [[*each] for each in actual] == [[*each] for each in expected]
        assert snapshot_of(python) == snapshot_of(native)
