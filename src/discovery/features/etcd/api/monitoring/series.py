"""Prometheus' text format. The client library would append `_total` to all counters, and some of etcd's lack it.

Labels are passed as text, such as `a="1",b="2"`. None of their values comes from a client, so they need no escaping.
"""

from collections.abc import Mapping

from discovery.telemetry.instruments import Histogram


def gauge(name: str, description: str, values: int | Mapping[str, int]) -> str:
    """Format a gauge with one value, or with values by their labels."""
    return _format_head(name, "gauge", description) + _format_samples(name, values)


def counter(name: str, description: str, values: int | Mapping[str, int]) -> str:
    """Format a counter like `gauge`."""
    return _format_head(name, "counter", description) + _format_samples(name, values)


def histogram(name: str, description: str, values: Histogram | Mapping[str, Histogram]) -> str:
    """Format a histogram like `gauge`."""
    parts = [_format_head(name, "histogram", description)]
    for labels, each in ({"": values} if isinstance(values, Histogram) else values).items():
        buckets = {f'{labels},le="{bound}"'.lstrip(","): int(count) for bound, count in each.buckets()}
        braces = f"{{{labels}}}" if labels else ""
        parts.append(_format_samples(f"{name}_bucket", buckets))
        parts.append(f"{name}_sum{braces} {each.total}\n{name}_count{braces} {each.count}\n")
    return "".join(parts)


def _format_head(name: str, kind: str, description: str) -> str:
    return f"# HELP {name} {description}\n# TYPE {name} {kind}\n"


def _format_samples(name: str, values: int | Mapping[str, int]) -> str:
    if isinstance(values, int):
        return f"{name} {values:d}\n"
    return "".join(f"{name}{{{labels}}} {value:d}\n" for labels, value in values.items())
