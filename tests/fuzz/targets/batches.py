"""Fuzz target for bodies of ``POST /v1/batch``.

A body must yield either a descriptive error or operations that respect the limits and that any node
can decode and apply.
"""

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import LogCommand, encode_command
from raftcache.config.limits import Limits
from raftcache.server.http.api.operations import convert, make_idempotent, parse
from raftcache.server.http.problems import ProblemError
from tests.support.cache.machine import apply_command
from tests.support.native.codecs import decode_command

LIMITS = Limits(max_key_bytes=20, max_value_bytes=100)


def run(data: bytes) -> None:
    try:
        operations, _ = parse(data, 100)
        ops = make_idempotent(convert(operations, LIMITS), b"session")
    except ProblemError as problem:
        assert problem.detail
        return
    batch = LogCommand(1, (), tuple(ops))
    assert decode_command(encode_command(batch)) == batch
    machine = Machine()
    assert len(apply_command(machine, batch)) == len(ops)
    for key, entry in rows(machine.cache.table):
        assert 0 < len(key) <= 20, key
        assert entry is not None
