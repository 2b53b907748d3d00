"""Table and picture of a soak."""

from collections.abc import Iterator, Mapping
from itertools import cycle
from typing import Final

from .trends import Resource, Series, find_trend

Measurements = Mapping[Resource, Mapping[str, Series]]
"""Series of each resource by the name of the agent. All have the same times."""

_ROWS: Final = 12
_COLORS: Final = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00")
_WIDTH, _HEIGHT, _MARGIN = 720, 150, 50
"""Size of one chart and the space around it, in pixels."""


def format_tables(measurements: Measurements) -> str:
    """Return one table for each resource: some of the samples, and the growth in the second half."""
    lines = []
    for resource, by_agent in measurements.items():
        lines += ["", resource.title, f"{'minute':>12}" + "".join(f"{name:>9}" for name in by_agent)]
        rows = list(zip(*by_agent.values(), strict=True))
        for row in rows[:: -max(1, len(rows) // _ROWS)][::-1]:
            lines.append(f"{row[0][0]:12.1f}" + "".join(f"{value:9.1f}" for _, value in row))
        trends = [find_trend(series) for series in by_agent.values()]
        lines.append(f"{'second half':>12}" + "".join(f"{trend.growth:+9.1f}" for trend in trends))
        lines.append(" " * 12 + "".join(f"{trend.growth / trend.level if trend.level else 0:+9.1%}" for trend in trends))
    return "\n".join(lines)


def draw_charts(measurements: Measurements) -> str:
    """Return an SVG picture with one chart for each resource."""
    width, height = _WIDTH + 2 * _MARGIN, len(measurements) * (_HEIGHT + _MARGIN) + _MARGIN
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="12">'
    ]
    parts.append('<rect width="100%" height="100%" fill="white"/>')
    for row, (resource, by_agent) in enumerate(measurements.items()):
        parts.append(f'<g transform="translate({_MARGIN} {_MARGIN + row * (_HEIGHT + _MARGIN)})">')
        parts += [*_draw_chart(resource.title, by_agent), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _draw_chart(title: str, by_agent: Mapping[str, Series]) -> Iterator[str]:
    minutes = max(series[-1][0] for series in by_agent.values())
    top = 1.1 * max(value for series in by_agent.values() for _, value in series) or 1
    yield f'<text y="-8" font-weight="bold">{title}</text>'
    for part in (0, 0.25, 0.5, 0.75, 1):
        x, y = part * _WIDTH, (1 - part) * _HEIGHT
        yield f'<path d="M0 {y}H{_WIDTH}M{x} 0V{_HEIGHT}" stroke="#ddd"/>'
        yield f'<text x="-6" y="{y + 4}" text-anchor="end">{part * top:.0f}</text>'
        yield f'<text x="{x}" y="{_HEIGHT + 16}" text-anchor="middle">{part * minutes:.1f} min</text>'
    for number, ((name, series), color) in enumerate(zip(by_agent.items(), cycle(_COLORS))):
        points = " ".join(f"{minute / minutes * _WIDTH:.1f},{(1 - value / top) * _HEIGHT:.1f}" for minute, value in series)
        yield f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>'
        yield f'<text x="{_WIDTH + 10}" y="{12 + 16 * number}" fill="{color}">{name}</text>'
