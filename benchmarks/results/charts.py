"""Charts of the README and the documentation, drawn from the recorded results.

After a change of `results.json`, run `python -m benchmarks.results.charts`.
"""

import json
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import NamedTuple

from tests.framework.paths import ROOT

RESULTS = Path(__file__).with_name("results.json")
IMAGES = ROOT / "docs/images"

_WIDTH, _TOP, _ROW_HEIGHT, _BARS_RIGHT, _CHARACTER_WIDTH = 760, 66, 38, 620, 7
# The chart has its own background, so it is readable even if the page and the system differ in their themes.
_STYLE = """
text { font: 13px system-ui, sans-serif; fill: #14262e } .title { font-size: 15px; font-weight: 600 } .ratio { font-weight: 600 }
.background { fill: #f2f5f6 } .discovery { fill: #0a7c96 } .consul { fill: #9aa8ae }
@media (prefers-color-scheme: dark) {
text { fill: #e3ebee } .background { fill: #14262e } .discovery { fill: #62c4d9 } .consul { fill: #667980 }
}
"""


class Figure(NamedTuple):
    """One measurement of both programs in the same run."""

    label: str
    unit: str
    discovery: float
    consul: float
    release: str
    """Release of Consul."""

    @property
    def ratio(self) -> str:
        return format_ratio(self.discovery / self.consul)

    def format(self, value: float) -> str:
        return format_value(value, self.unit)


def format_ratio(ratio: float) -> str:
    return f"{ratio:.1f}x" if ratio >= 1 else f"{ratio:.2f}x"


def format_value(value: float, unit: str) -> str:
    number = f"{value:,.0f}" if value >= 20 else f"{value:.3g}"
    return number + {"1/s": "/s", "x": "x", "us": " µs", "% of a core": unit}.get(unit, f" {unit}")


def read_figures(run: str) -> list[Figure]:
    """Return the figures of a run that have a value for Consul."""
    results = json.loads(RESULTS.read_text())["runs"][run]
    rows = (row for row in results["figures"] if "consul" in row)
    return [Figure(row["figure"], row["unit"], row["discovery"], row["consul"], results["consul"]) for row in rows]


def draw_charts() -> dict[str, str]:
    """Return the SVG text of each chart, by its file name."""
    hardened = [one for one in read_figures("hardened") if one.unit == "1/s"]
    fleet = [one for one in read_figures("fleet") if one.unit in ("ms", "us")]
    delays = [one for run in ("failover", "watchers", "ui") for one in read_figures(run)]
    return {
        "hardened.svg": _draw("Responses per second with TLS and ACLs (higher is better)", hardened[:6]),
        "fleet.svg": _draw("CPU time with client agents (lower is better)", fleet),
        "delays.svg": _draw("Latency (lower is better)", delays),
    }


def _draw(title: str, figures: list[Figure]) -> str:
    height = _TOP + _ROW_HEIGHT * len(figures) + 6
    # Figures with different units cannot share a scale.
    has_one_scale = len({figure.unit for figure in figures}) == 1
    largest = max(max(figure.discovery, figure.consul) for figure in figures)
    note = "Three servers and the load share two cores." if has_one_scale else "Each row has its own scale."
    releases = " and ".join(dict.fromkeys(figure.release for figure in figures))
    # The legend ends at the right margin.
    legend = _WIDTH - 26 - _CHARACTER_WIDTH * len(f"Consul {releases}")
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" viewBox="0 0 {_WIDTH} {height}" role="img">',
        f"<title>{escape(title)}</title><style>{_STYLE}</style>",
        f'<rect class="background" width="{_WIDTH}" height="{height}" rx="6"/>',
        f'<text class="title" x="16" y="27">{escape(title)}</text>',
        f'<text x="16" y="48">{note}</text>',
        f'<rect class="discovery" x="{legend - 120}" y="38" width="11" height="11"/>'
        f'<text x="{legend - 104}" y="48">discovery</text>',
        f'<rect class="consul" x="{legend - 16}" y="38" width="11" height="11"/>'
        f'<text x="{legend}" y="48">Consul {releases}</text>',
    ]
    left = 32 + _CHARACTER_WIDTH * max(len(figure.label) for figure in figures)
    for row, figure in enumerate(figures):
        scale = largest if has_one_scale else max(figure.discovery, figure.consul)
        lines += _draw_row(figure, left, _TOP + _ROW_HEIGHT * row, scale)
    return "\n".join([*lines, "</svg>\n"])


def _draw_row(figure: Figure, left: int, top: int, largest: float) -> Iterator[str]:
    yield f'<text x="16" y="{top + 19}">{escape(figure.label)}</text>'
    for program, value, y in (("discovery", figure.discovery, top), ("consul", figure.consul, top + 15)):
        length = round((_BARS_RIGHT - left) * value / largest)
        yield f'<rect class="{program}" x="{left}" y="{y}" width="{length}" height="13"/>'
        yield f'<text x="{left + length + 6}" y="{y + 11}">{figure.format(value)}</text>'
    yield f'<text class="ratio" x="{_WIDTH - 16}" y="{top + 19}" text-anchor="end">{figure.ratio}</text>'


if __name__ == "__main__":
    for name, svg in draw_charts().items():
        (IMAGES / name).write_text(svg, encoding="utf-8")
