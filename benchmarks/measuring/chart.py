"""Charts of medians and ranges, as SVG images."""

import contextlib
import statistics
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from .stats import format_rate

Bars = Mapping[str, Sequence[float]]
"""The result of each round, by the label of the bar."""

TEXT_COLOR = "#1f2933"
MUTED_COLOR = "#616e7c"
COLORS = {
    "etcd": "#e0a34a",
    "memcached": "#5f9e7f",
    "valkey alone": "#52606d",
    "valkey": "#a7b0ba",
    "raftcache, lease": "#7fa6ec",
    "": "#3566c4",
}
"""Colors by lowercase label prefix. The first match applies."""
STYLE = {
    "font.family": "sans-serif",
    "font.sans-serif": ["Helvetica", "Arial", "Liberation Sans", "DejaVu Sans"],
    "font.size": 9.5,
    "text.color": TEXT_COLOR,
    "svg.fonttype": "none",
    "svg.hashsalt": "raftcache",  # the same results give the same file
}
_WIDTH_INCHES = 9.0
_BAR_INCHES = 0.25
_PANEL_INCHES = 0.45


@contextlib.contextmanager
def _figure(path: Path, title: str, height_inches: float, note: str) -> Iterator[Any]:
    """Yield a figure, and then save it. It is opaque, to be readable in light and dark themes."""
    import matplotlib
    from matplotlib.figure import Figure

    with matplotlib.rc_context(STYLE):
        size = _WIDTH_INCHES, height_inches
        figure = Figure(figsize=size, layout="constrained", facecolor="white")
        figure.get_layout_engine().set(w_pad=0.12, h_pad=0.08)
        figure.suptitle(title, x=0.013, ha="left", fontsize=12, fontweight="bold")
        figure.supxlabel(note, x=0.013, ha="left", fontsize=8.5, color=MUTED_COLOR)
        yield figure
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, metadata={"Date": None, "Creator": None, "Title": title})


def _color(label: str) -> str:
    return next(x for prefix, x in COLORS.items() if label.lower().startswith(prefix))


def draw_lines(path: Path, title: str, x_label: str, points: Mapping[str, Bars]) -> None:
    """Write a chart with one line per label through evenly spaced ``points``."""
    note = "Lines show the median, and bands the minimum and maximum."
    with _figure(path, title, 4.2, note) as figure:
        axis = figure.subplots()
        ticks = range(len(points))
        for label in next(iter(points.values())):
            rounds = [point[label] for point in points.values()]
            color = _color(label)
            low, median, high = ([*map(f, rounds)] for f in (min, statistics.median, max))
            axis.plot(ticks, median, color=color, linewidth=2, marker="o", label=label)
            axis.fill_between(ticks, low, high, color=color, alpha=0.2, linewidth=0)
        axis.set(xlabel=x_label, xticks=ticks, xticklabels=list(points), ylim=(0, None))
        axis.yaxis.set_major_formatter("{x:,.0f}")
        axis.grid(axis="y", alpha=0.3)
        axis.legend(frameon=False)
        axis.spines[["top", "right"]].set_visible(False)


def draw_bars(path: Path, title: str, panels: Mapping[str, Bars], columns: int) -> None:
    """Write a chart with one panel per workload, each with a linear scale that starts at 0."""
    items = list(panels.items()) or [("No results", {})]
    grid = [items[first : first + columns] for first in range(0, len(items), columns)]
    heights = [max(1, *(len(bars) for _, bars in row)) for row in grid]
    inches = _BAR_INCHES * sum(heights) + _PANEL_INCHES * len(grid) + 0.75
    notes = ["Each panel has its own scale."] * (len(items) > 1)
    if any(len(values) > 1 for _, bars in items for values in bars.values()):
        notes.insert(0, "Bars show the median, and whiskers the minimum and maximum.")
    with _figure(path, title, inches, " ".join(notes)) as figure:
        axes = figure.subplots(len(grid), columns, height_ratios=heights, squeeze=False)
        for row, row_axes, height in zip(grid, axes, heights, strict=True):
            previous: Bars = {}
            for axis, (name, bars) in zip(row_axes, row, strict=False):
                _draw_panel(axis, name, bars, labeled=list(bars) != list(previous))
                axis.set_ylim(height - 0.5, -0.5)
                previous = bars
            for axis in row_axes[len(row) :]:
                axis.set_axis_off()


def _draw_panel(axis: Any, name: str, bars: Bars, labeled: bool) -> None:
    for position, (label, values) in enumerate(bars.items()):
        text = "not measured"
        end = 0.0
        if values:
            median = statistics.median(values)
            end = max(values)
            axis.barh(position, median, height=0.72, color=_color(label))
            text = format_rate(median)
        if len(values) > 1:
            line = {"color": TEXT_COLOR, "linewidth": 0.9, "marker": "|", "markersize": 5}
            axis.plot([min(values), end], [position] * 2, **line)
        axis.annotate(text, (end, position), (5, 0), textcoords="offset points", va="center")
    longest = max((value for values in bars.values() for value in values), default=0)
    axis.set_xlim(0, 1.28 * longest or 1)
    axis.set_xticks([])
    axis.set_yticks(range(len(bars)), list(bars) if labeled else [""] * len(bars))
    axis.tick_params(length=0, labelcolor=TEXT_COLOR)
    axis.set_title(name.replace("`", ""), loc="left", fontsize=10, fontweight="bold")
    axis.spines[["top", "right", "bottom"]].set_visible(False)
    axis.spines["left"].set_color(MUTED_COLOR)
