"""The state machine in a process that cannot import ``raftcache.compat``."""

import pickle
import subprocess
import sys

from raftcache.cache import Machine
from raftcache.cache.engine.records import pages
from raftcache.cache.ops import Execute, LogCommand, Status
from tests.support.cache import overlay

CALLS = ("hset h f v", "rpush l a b", "sadd s a", "zadd z 1 a", "xadd x 1-1 f v")
PROGRAM = """
import pickle, sys
sys.modules["raftcache.compat"] = None
from raftcache.cache import Machine, ops
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.records import pages
from raftcache.cache.engine.state_machine import SnapshotRestorer

entry, keys = pickle.load(sys.stdin.buffer)
machine = Machine()
[*machine.apply_each(entry)]
snapshot = b"".join(machine.snapshot())
restorer = SnapshotRestorer()
restorer.add(snapshot)
machine = restorer.finish()
backup = [*pages((key, machine.cache.table.get(key).value, 0, 0) for key in keys)]
writes = ops.Execute("lpop", b"l", ()), ops.Eval(b"l", b"")
results = [*machine.apply_each(ops.LogCommand(1, (), writes))]
results += machine.reader.query(CommandBatch([ops.Query("hrandfield", b"h", ())]), 1)[0]
pickle.dump((snapshot, backup, [result.status for result in results]), sys.stdout.buffer)
"""


def test_machine_without_compat_stores_collections_and_rejects_commands() -> None:
    calls = [each.encode().split() for each in CALLS]
    ops = tuple(Execute(name.decode(), key, tuple(args)) for name, key, *args in calls)
    machine = Machine()
    keys = [op.key for op in ops]
    entry = overlay.evaluate(machine, LogCommand(1, (), ops))[0]
    [*machine.apply_each(entry)]
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM], input=pickle.dumps((entry, keys))
    )
    snapshot, backup, statuses = pickle.loads(output)
    assert snapshot == b"".join(machine.snapshot())
    assert backup == [*pages((key, machine.cache.table.get(key).value, 0, 0) for key in keys)]
    assert statuses == [Status.INVALID] * 3
