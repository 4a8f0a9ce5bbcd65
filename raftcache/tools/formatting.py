"""Text formatting for lists, counts and rebalancing progress."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

MoveStatus = Mapping[str, Any]
"""Progress of moving a replica to another node: the ``move`` object of ``GET /v1/cluster``."""
BAR_WIDTH: Final = 16


def format_list(names: Sequence[object]) -> str:
    """Format ``names`` as ``a, b and c``."""
    items = [*map(str, names)]
    return " and ".join(filter(None, (", ".join(items[:-1]), *items[-1:])))


def pluralize(count: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as ``1 group`` or ``5 groups``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def describe_move(move: MoveStatus) -> str:
    """Describe a move in sentences, such as ``Copying group 2 from n1 to n4: 61 of 170 MB.``"""
    if move["target"] is None:
        current = _describe_move_without_copy(move).replace("group", "Group", 1)
    else:
        source = f" from {move['leader']}" if move["leader"] else ""
        current = (
            f"Copying group {move['group']}{source} to {move['target']}:"
            f" {_format_copied_bytes(move)}"
        )
    remaining = move["moves_left"]
    summary = f"{remaining} of {pluralize(move['total_moves'], 'move')} remaining"
    return f"{current}. {summary}{_format_eta(move)}."


def format_move_bar(move: MoveStatus) -> str:
    """Format a move as ``group 5 to n4 [#######---------] 74 of 170 MB, 4 queued, about 12 s``."""
    if move["target"] is None:
        current = _describe_move_without_copy(move)
    else:
        filled = "#" * round(BAR_WIDTH * move["copied_bytes"] / max(1, move["bytes"]))
        current = (
            f"group {move['group']} to {move['target']} [{filled:-<{BAR_WIDTH}}]"
            f" {_format_copied_bytes(move)}"
        )
    more = f", {move['moves_left'] - 1} queued" if move["moves_left"] > 1 else ""
    return f"{current}{more}{_format_eta(move)}"


def _describe_move_without_copy(move: MoveStatus) -> str:
    action = (
        f"removing replica on {move['source']}" if move["source"] else "changing preferred leader"
    )
    return f"group {move['group']}: {action}"


def _format_copied_bytes(move: MoveStatus) -> str:
    unit, name = (1024**2, "MB") if move["bytes"] >= 1024**2 else (1024, "KB")
    return f"{move['copied_bytes'] / unit:,.0f} of {move['bytes'] / unit:,.0f} {name}"


def _format_eta(move: MoveStatus) -> str:
    seconds = move["seconds_left"]
    return f", about {math.ceil(seconds):,} s" if seconds else ""
