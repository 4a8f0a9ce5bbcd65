"""Moves of groups in words, for ``status`` and ``remove-node``."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

Move = Mapping[str, Any]
"""``move`` in the answer to ``GET /v1/cluster``."""
BAR_WIDTH: Final = 16


def listing(names: Sequence[object]) -> str:
    """``a, b and c``."""
    words = [*map(str, names)]
    return " and ".join(filter(None, (", ".join(words[:-1]), *words[-1:])))


def counted(count: int, thing: str) -> str:
    """``1 group``, ``5 groups``."""
    return f"{count:,} {thing}{'' if count == 1 else 's'}"


def sentence(move: Move) -> str:
    """``n4 gets group 2 from n1: 61 of 170 MB. 3 of 4 moves are left, about 9 s.``"""
    if move["adds"] is None:
        now = _without_copy(move).replace("group", "Group", 1)
    else:
        source = f" from {move['leader']}" if move["leader"] else ""
        now = f"{move['adds']} gets group {move['group']}{source}: {_copied(move)}"
    left = move["moves_left"]
    rest = f"{left} of {counted(move['moves'], 'move')} {'is' if left == 1 else 'are'} left"
    return f"{now}. {rest}{_about(move)}."


def bar(move: Move) -> str:
    """``group 5 to n4 [#######---------] 74 of 170 MB, 4 more, about 12 s``"""
    if move["adds"] is None:
        now = _without_copy(move)
    else:
        full = "#" * round(BAR_WIDTH * move["copied_bytes"] / max(1, move["bytes"]))
        now = f"group {move['group']} to {move['adds']} [{full:-<{BAR_WIDTH}}] {_copied(move)}"
    more = f", {move['moves_left'] - 1} more" if move["moves_left"] > 1 else ""
    return f"{now}{more}{_about(move)}"


def _without_copy(move: Move) -> str:
    what = f"leaves {move['drops']}" if move["drops"] else "gets another preferred leader"
    return f"group {move['group']} {what}"


def _copied(move: Move) -> str:
    unit, name = (1024**2, "MB") if move["bytes"] >= 1024**2 else (1024, "KB")
    return f"{move['copied_bytes'] / unit:,.0f} of {move['bytes'] / unit:,.0f} {name}"


def _about(move: Move) -> str:
    seconds = move["seconds_left"]
    return f", about {math.ceil(seconds):,} s" if seconds else ""
