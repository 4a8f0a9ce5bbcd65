"""SVG time-series charts of a run, overlaid with its faults."""

import html
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

WIDTH: Final = 1200
LEFT: Final = 76
RIGHT: Final = 24
TOP: Final = 8
BOTTOM: Final = 26
LANE_HEIGHT: Final = 15
"""Height in pixels of a row of fault bars."""
HEADING_HEIGHT: Final = 26
MIN_TICK_GAP: Final = 17
"""Minimum distance in pixels between two labels of a vertical axis."""
CHAR_WIDTH: Final = 6.2
"""Approximate width in pixels of a character in the label of a fault bar."""

MINUTES_FROM_S: Final = 600
"""Minimum run duration for which the time axis is labeled in minutes."""
PALETTE: Final = (
    *("#1f77b4", "#e07b00", "#2a9d3f", "#c0392b", "#8a63b8"),
    *("#8c564b", "#d65fb0", "#9a9a00", "#17a2b8", "#1b2a49"),
)
"""The colors of the curve styles ``p0``, ``p1`` and so on."""

STYLE: Final = """
svg.chart { background: #fff; border: 1px solid #d6dae2; display: block; margin: .6em 0 }
svg.chart text { font: 11px system-ui, sans-serif; fill: #414a5a }
.grid { stroke: #e6e9ef } .line { fill: none; stroke-width: 1.4 } .bars { stroke: none }
.network { fill: #4f86c6 } .process { fill: #d1653e } .leader { fill: #8a63b8 }
.other { fill: #7b8f3a } .minority { fill: #4a4a4a }
.shade { opacity: .10 } svg.chart .lane { fill: #fff; font-size: 10px }
.c0 { stroke: #23705a } .c1 { stroke: #c07a10 } .c2 { stroke: #b9bfca } .bad { fill: #c0392b }
"""


@dataclass(frozen=True, slots=True)
class ChartSpan:
    """A highlighted time interval, such as a fault."""

    start_s: float
    end_s: float
    kind: str
    """CSS class: a fault's category, or ``minority`` for an interval without a quorum."""
    name: str
    title: str
    """Tooltip text."""


@dataclass(frozen=True, slots=True)
class Curve:
    """A time series with one value per ``step_s``. NaN leaves a gap in the chart."""

    style: str
    values: Sequence[float]
    bars: bool = False
    step_s: float = 1.0


def assign_lanes(spans: Sequence[ChartSpan]) -> list[list[ChartSpan]]:
    """Distribute ``spans`` over rows in which they do not overlap."""
    found: list[list[ChartSpan]] = []
    for span in sorted(spans, key=lambda x: x.start_s):
        for lane in found:
            if lane[-1].end_s <= span.start_s:
                lane.append(span)
                break
        else:
            found.append([span])
    return found


def ticks(top: float) -> list[float]:
    """Return about 5 to 10 round values from 0 to ``top``."""
    if top <= 0:
        return [0.0]
    step = 10.0 ** math.floor(math.log10(top / 5))
    step *= next(factor for factor in (1, 2, 5, 10) if step * factor * 10 >= top)
    return [step * i for i in range(int(top / step) + 1)]


def render_chart(
    label: str,
    curves: Sequence[Curve],
    spans: Sequence[ChartSpan],
    seconds: float,
    *,
    height: int = 190,
    logarithmic: bool = False,
    unit: str = "",
    rows: Mapping[str, Sequence[ChartSpan]] = {},
) -> str:
    """Render ``curves`` as SVG, below labeled bars for ``spans`` and then the labeled ``rows``."""
    lanes = assign_lanes(spans)
    rows_top = TOP + len(lanes) * LANE_HEIGHT + (6 if lanes else 0)
    plot_top = rows_top + len(rows) * LANE_HEIGHT + (6 if rows else 0)
    plot_bottom = plot_top + height
    scale = (WIDTH - LEFT - RIGHT) / max(seconds, 1e-9)
    values = [value for curve in curves for value in curve.values if not math.isnan(value)]
    to_y, marks = _axis(values, plot_top, plot_bottom, logarithmic)

    def to_x(second: float) -> float:
        return LEFT + second * scale

    name = html.escape(label)
    lines = [
        f"<svg class='chart' viewBox='0 0 {WIDTH} {plot_bottom + BOTTOM}' role='img'"
        f" aria-label='{name}'>"
    ]
    lines += [_shade(span, to_x, rows_top, plot_bottom) for span in spans]
    lines += _rows(rows, scale, rows_top)
    if height:
        lines += _y_ticks(marks[:: math.ceil(len(marks) * MIN_TICK_GAP / height)], to_y, unit)
    lines += _x_ticks(seconds, to_x, plot_bottom)
    lines += [_curve(curve, to_x, to_y, plot_bottom) for curve in curves]
    for row, lane in enumerate(lanes):
        lines += [_bar(span, to_x, TOP + row * LANE_HEIGHT) for span in lane]
    lines.append(f"<text x='{LEFT + 6}' y='{plot_top + 12}'>{name}</text>")
    return "\n".join(lines) + "</svg>"


def render_rows(rows: Mapping[str, Sequence[ChartSpan]], seconds: float) -> str:
    """Render time intervals as SVG, in one labeled row for each item of ``rows``."""
    scale = (WIDTH - LEFT - RIGHT) / max(seconds, 1e-9)
    start = f"<svg class='chart' viewBox='0 0 {WIDTH} {2 * TOP + len(rows) * LANE_HEIGHT}'>"
    return "\n".join([start, *_rows(rows, scale, TOP)]) + "</svg>"


def _rows(rows: Mapping[str, Sequence[ChartSpan]], scale: float, top: int) -> list[str]:
    lines = []
    for row, (label, spans) in enumerate(rows.items()):
        y = top + row * LANE_HEIGHT
        lines.append(
            f"<text x='{LEFT - 6}' y='{y + 10}' text-anchor='end'>{html.escape(label)}</text>"
        )
        lines += [
            f"<rect class='{span.kind}' x='{LEFT + span.start_s * scale:.1f}' y='{y}'"
            f" width='{max(0.6, (span.end_s - span.start_s) * scale):.1f}'"
            f" height='{LANE_HEIGHT - 3}'/>"
            for span in spans
        ]
    return lines


def render_figure(panels: Sequence[tuple[str, Mapping[str, str], str]]) -> str:
    """Stack charts, given as (heading, style by label, SVG), into a standalone SVG file."""
    parts = []
    y = 0
    for heading, legend, chart in panels:
        y += HEADING_HEIGHT
        parts.append(f"<text class='heading' x='{LEFT}' y='{y - 4}'>{html.escape(heading)}</text>")
        x = float(WIDTH - RIGHT)
        for label, style in reversed([*legend.items()]):
            x -= len(label) * CHAR_WIDTH + 34
            parts.append(
                f"<rect class='{style}' x='{x:.0f}' y='{y - 10}' width='16' height='2'"
                " fill='none' stroke-width='2'/>"
                f"<text x='{x + 21:.0f}' y='{y - 5}'>{html.escape(label)}</text>"
            )
        height = int(chart.split("viewBox='", 1)[1].split("'", 1)[0].split()[3])
        parts.append(chart.replace("<svg", f"<svg y='{y}' width='{WIDTH}' height='{height}'", 1))
        y += height
    colors = "".join(f".p{i} {{ stroke: {color} }}" for i, color in enumerate(PALETTE))
    return (
        f"<svg xmlns='http://www.w3.org/2000/svg' class='chart' viewBox='0 0 {WIDTH} {y}'>"
        f"<style>{STYLE}{colors} svg.chart {{ margin: 0; border: 0 }}"
        f" svg.chart .heading {{ font-size: 14px; font-weight: 600 }}</style>"
        f"<rect width='{WIDTH}' height='{y}' fill='#fff'/>\n" + "\n".join(parts) + "</svg>\n"
    )


def _axis(
    values: Sequence[float], plot_top: int, plot_bottom: int, logarithmic: bool
) -> tuple[Callable[[float], float], list[float]]:
    if not logarithmic:
        top = max(values, default=1.0) * 1.05 or 1.0
        return lambda value: plot_bottom - value / top * (plot_bottom - plot_top), ticks(top)
    positive = [value for value in values if value > 0]
    low = math.floor(math.log10(min(positive, default=1.0)))
    high = max(low + 1, math.ceil(math.log10(max(positive, default=10.0))))

    def to_y(value: float) -> float:
        fraction = (math.log10(max(value, 10.0**low)) - low) / (high - low)
        return plot_bottom - fraction * (plot_bottom - plot_top)

    return to_y, [10.0**power for power in range(low, high + 1)]


def _y_ticks(marks: Sequence[float], to_y: Callable[[float], float], unit: str) -> list[str]:
    lines = []
    for mark in marks:
        y = to_y(mark)
        lines.append(
            f"<line class='grid' x1='{LEFT}' x2='{WIDTH - RIGHT}' y1='{y:.1f}' y2='{y:.1f}'/>"
            f"<text x='{LEFT - 6}' y='{y + 4:.1f}' text-anchor='end'>{mark:,.6g}{unit}</text>"
        )
    return lines


def _x_ticks(seconds: float, to_x: Callable[[float], float], plot_bottom: int) -> list[str]:
    step, unit = (60, "min") if seconds >= MINUTES_FROM_S else (1, "s")
    return [
        f"<text x='{to_x(mark * step):.1f}' y='{plot_bottom + 16}' text-anchor='middle'>{mark:g}"
        f" {unit}</text>"
        for mark in ticks(seconds / step)
    ]


def _curve(
    curve: Curve, to_x: Callable[[float], float], to_y: Callable[[float], float], plot_bottom: int
) -> str:
    points = [(index * curve.step_s, value) for index, value in enumerate(curve.values)]
    if curve.bars:
        width = max(1.0, to_x(curve.step_s) - to_x(0)) + 0.2  # rounding would leave gaps
        return "".join(
            f"<rect class='bars {curve.style}' x='{to_x(second):.1f}' y='{to_y(value):.1f}'"
            f" width='{width:.1f}' height='{plot_bottom - to_y(value):.1f}'/>"
            for second, value in points
            if value > 0
        )
    runs: list[list[str]] = [[]]
    for second, value in points:
        if math.isnan(value):
            runs.append([])
        else:
            runs[-1].append(f"{to_x(second + curve.step_s / 2):.1f},{to_y(value):.1f}")
    return "".join(
        f"<polyline class='line {curve.style}' points='{' '.join(run)}'/>" for run in runs if run
    )


def _shade(span: ChartSpan, to_x: Callable[[float], float], plot_top: int, plot_bottom: int) -> str:
    x = to_x(span.start_s)
    width = (span.end_s - span.start_s) * (to_x(1) - to_x(0))
    return (
        f"<rect class='shade {span.kind}' x='{x:.1f}' y='{plot_top}' width='{max(1.0, width):.1f}'"
        f" height='{plot_bottom - plot_top}'/>"
    )


def _bar(span: ChartSpan, to_x: Callable[[float], float], y: int) -> str:
    x = to_x(span.start_s)
    width = max(2.0, (span.end_s - span.start_s) * (to_x(1) - to_x(0)))
    max_chars = int((width - 4) / CHAR_WIDTH)
    name = next((x for x in (span.name, span.name.partition("-")[0]) if len(x) <= max_chars), "")
    return (
        f"<g><title>{html.escape(span.title)}</title><rect class='{span.kind}' x='{x:.1f}'"
        f" y='{y}' width='{width:.1f}' height='{LANE_HEIGHT - 2}' rx='2'/><text class='lane'"
        f" x='{x + 3:.1f}' y='{y + 10}'>{html.escape(name)}</text></g>"
    )
