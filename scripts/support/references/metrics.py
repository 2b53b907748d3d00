"""Tables of metrics, from their declarations in the source."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import discovery
from discovery.__main__ import load_schema
from discovery.telemetry.metrics import Metrics

from .descriptions import Problems, match_topics, require_description
from .markup import Part, format_code, format_table

_SCRAPE_MODULES = ("telemetry/metrics.py", "daemon/monitors/service_health.py", "features/etcd/api/monitoring/metrics.py")
"""Modules that create series during a scrape. Those series need a running server, so they are read from the source code."""
_KINDS = ("counter", "gauge", "histogram")


class _Metric(NamedTuple):
    kind: str
    labels: tuple[str, ...] = ()
    has_prefix: bool = True


def generate(problems: Problems) -> Iterator[Part]:
    yield Part("metrics.md", "metrics", _format_topics(problems))


def _format_topics(problems: Problems) -> Iterator[str]:
    declared = Metrics(of_features=load_schema().metrics)._series
    metrics = {each.name: _Metric(each.kind, each.labels) for each in declared} | dict(_find_scrape_metrics())
    for title, descriptions in match_topics("metrics.yml", metrics, problems).items():
        rows = []
        for name, description in descriptions.items():
            metric = metrics[name]
            text = require_description(description, f"The metric {name}", problems)
            labels = f" Labeled by {format_code(metric.labels)}." if metric.labels else ""
            names = f"`consul_{re.sub('[.-]', '_', name)}`<br>`consul.{name}`" if metric.has_prefix else f"`{name}`"
            rows.append((names, metric.kind, text + labels))
        yield f"## {title}"
        yield format_table(("Metric", "Type", "Description"), rows)


def _find_scrape_metrics() -> Iterator[tuple[str, _Metric]]:
    """Yield the metrics in calls such as `Series("name", "gauge", ...)` and `gauge("name", ...)`."""
    for module in _SCRAPE_MODULES:
        for node in ast.walk(ast.parse((Path(discovery.__file__).parent / module).read_bytes())):
            match node:
                case ast.Call(ast.Name("Series" | "unlabelled"), [ast.Constant(str(name)), ast.Constant(str(kind)), *_]):
                    yield name, _Metric(kind, has_prefix="." in name)
                case ast.Call(ast.Name(kind), [ast.Constant(str(name)), *_]) if kind in _KINDS:
                    yield name, _Metric(kind, has_prefix=False)
