"""One table for each recorded benchmark run, with its command and conditions."""

import json
from collections.abc import Iterator
from typing import Any

from benchmarks.results.charts import RESULTS, format_ratio, format_value

from .descriptions import Problems
from .markup import Part, format_table


def generate(_problems: Problems) -> Iterator[Part]:
    results = json.loads(RESULTS.read_text(encoding="utf-8"))
    yield Part("benchmarks.md", "conditions", [results["conditions"]])
    for name, run in results["runs"].items():
        rows = [_format_figure(figure, run) for figure in run["figures"]]
        head = list(max(rows, key=len))
        table = format_table(head, ([row.get(column, "") for column in head] for row in rows))
        yield Part("benchmarks.md", name, [table, f"`{run['command']}`<br>{run['conditions']}"])


def _format_figure(figure: dict[str, Any], run: dict[str, Any]) -> dict[str, str]:
    """Return the cells of a row by their column."""
    label, unit = figure["figure"], figure["unit"]
    cells = {"Measurement": label[0].upper() + label[1:], "discovery": format_value(figure["discovery"], unit)}
    if consul := figure.get("consul"):
        cells |= {f"Consul {run['consul']}": format_value(consul, unit), "Ratio": format_ratio(figure["discovery"] / consul)}
        if audited := figure.get("discovery_audit"):
            cells["With audit log"] = format_ratio(audited / consul)
    return cells
