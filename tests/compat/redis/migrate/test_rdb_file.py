"""An import rejects every part of an append-only file."""

from pathlib import Path

import pytest

from raftcache.compat.redis.migrate.rdb_file import check_kind
from raftcache.compat.redis.migrate.servers import MigrationError

HEADER = b"REDIS0011\xfa\x09redis-ver\x057.2.4\xfa\x0aredis-bits\xc0\x40"
END = b"\xff" + bytes(8)
BASE = HEADER + b"\xfa\x08aof-base\xc0\x01" + END
DUMP = HEADER + b"\xfa\x08aof-base\xc0\x00" + END
COMMANDS = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("dump.rdb", BASE),
        ("copy", HEADER + b"\xfa\x0caof-preamble\xc0\x01" + END + COMMANDS),
        ("appendonly.aof.2.base.rdb", DUMP),
        ("appendonly.aof", DUMP + COMMANDS),
        ("commands", COMMANDS),
        ("commands", b"#TS:1700000000\r\n" + COMMANDS),
        ("manifest", b"file appendonly.aof.1.base.rdb seq 1 type b\n"),
    ],
)
def test_part_of_aof_is_rejected(name: str, content: bytes, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(MigrationError, match=r"append-only file.*import redis://"):
        check_kind(tmp_path / name)


def test_snapshot_that_contains_an_aof_as_a_value_is_accepted(tmp_path: Path) -> None:
    value = b"\x00\x01k" + bytes([len(BASE)]) + BASE
    (tmp_path / "dump.rdb").write_bytes(DUMP.removesuffix(END) + value + END)
    check_kind(tmp_path / "dump.rdb")
