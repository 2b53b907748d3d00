"""Prometheus's text format, version 0.0.4. prometheus_client writes all of it, and is loaded with the first scrape."""

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from discovery.tasks import Pauses

from .instruments import QUANTILES, Counter, Gauge, Histogram, Instrument, Sample

if TYPE_CHECKING:
    from prometheus_client import Metric

PROMETHEUS_MODULE: Final = "prometheus_client"
"""Name of the library that `encode_series` imports. Code on the event loop must pass it to `load_module` first."""
_COUNTER_HEAD: Final = re.compile(rb"^# HELP (\S+)_total (.*)\n# TYPE \S+ counter$", re.MULTILINE)
_CHILDREN_PER_STEP: Final = 50

Kind = Literal["counter", "gauge", "summary", "histogram"]
Value = Instrument | float


class Series(NamedTuple):
    """Metric with the exact name under which it is exported.

    `children` has an instrument or a number for each combination of values of `labels`.
    """

    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...]
    children: Iterable[tuple[tuple[str, ...], Value]]


def unlabelled(name: str, kind: Kind, text: str, value: Value) -> Series:
    """Return a series that has only one value."""
    return Series(name, kind, text, (), [((), value)])


def encode_series(series: Iterable[Series]) -> bytes:
    """Return `series`, followed by the library's metrics of the process."""
    from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest

    process = CollectorRegistry()
    for collector in (ProcessCollector, PlatformCollector, GCCollector):
        collector(registry=process)
    # The library appends `_total` in the head of each counter, but those of Consul and some of etcd omit this suffix.
    own = _COUNTER_HEAD.sub(rb"# HELP \1 \2\n# TYPE \1 counter", generate_latest(_Collector(series)))
    return own + generate_latest(process)


async def encode_gauges(gauges: Iterable[Series]) -> bytes:
    """Encode gauges that have many combinations of labels in Prometheus's text format, with pauses for the event loop."""
    from prometheus_client import generate_latest

    parts: list[bytes] = []
    pauses = Pauses()
    for series in gauges:
        children = iter(series.children)
        repeated_lines = 0
        while batch := list(islice(children, _CHILDREN_PER_STEP)):
            text = generate_latest(_Collector([series._replace(children=batch)]))
            parts.append(text.split(b"\n", repeated_lines)[-1])
            # The lines HELP and TYPE may appear only once.
            repeated_lines = 2
            await pauses.pause_if_due()
    return b"".join(parts)


class _Collector(NamedTuple):
    series: Iterable[Series]

    def collect(self) -> Iterator[Metric]:
        from prometheus_client import Metric

        for series in self.series:
            metric = Metric(series.name, series.help, series.kind)
            for values, child in series.children:
                labels = dict(zip(series.labels, values, strict=True))
                for suffix, more_labels, value in _list_samples(series.kind, child):
                    metric.add_sample(series.name + suffix, labels | more_labels, value)
            yield metric


def _list_samples(kind: Kind, child: Value) -> Iterator[tuple[str, dict[str, str], float]]:
    """Yield the Prometheus samples of one instrument, each as (suffix of the metric's name, additional labels, value).

    The values of a summary are multiplied by the instrument's `scale`. Those of other kinds are not.
    """
    if not isinstance(child, Sample):
        if isinstance(child, Counter):
            yield "", {}, child.total
        elif isinstance(child, Gauge):
            yield "", {}, child.value
        else:
            yield "", {}, child
        return
    if kind == "histogram" and isinstance(child, Histogram):
        yield from (("_bucket", {"le": bound}, count) for bound, count in child.buckets())
        yield "_sum", {}, child.total
    else:
        for quantile, value in zip(QUANTILES, child.quantiles(), strict=True):
            yield "", {"quantile": str(quantile)}, value * child.scale
        yield "_sum", {}, child.total * child.scale
    yield "_count", {}, child.count
