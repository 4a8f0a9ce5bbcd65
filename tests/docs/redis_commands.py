"""The table of Redis's commands in docs/redis.md, made from their declarations.

``python -m tests.docs.redis_commands`` writes it there.
"""

from __future__ import annotations

from tests.support.docs.command_table import PAGE, written
from tests.support.docs.pages import read
from tests.support.paths import ROOT

if __name__ == "__main__":
    (ROOT / PAGE).write_text(written(read(PAGE)))
