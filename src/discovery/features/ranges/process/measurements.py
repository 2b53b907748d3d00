"""Replica metrics. The server exports them with the prefix `ranges`, summed per process."""

from collections.abc import Iterator
from typing import Final

from discovery.telemetry import Metrics
from discovery.telemetry.instruments import Sample

from .messages import Measurement

_SERIES: Final = (
    "kvs.apply",
    "raft.apply",
    "raft.commitTime",
    "raft.fsm.apply",
    "raft.leader.dispatchLog",
    "raft.replication.appendEntries.rpc",
    "raft.snapshot.takeSnapshot",
    "raft.state.candidate",
    "raft.state.leader",
    "rpc.query",
    "rpc.request",
    "txn.apply",
)
_MAX_VALUES: Final = 64
"""Maximum number of duration samples per message, used for quantiles. Counts and sums cover all samples."""


class Meter:
    """Reader of the metrics of one replica."""

    def __init__(self, metrics: Metrics) -> None:
        self._counters = {name: metrics.get_counter(name) for name in _SERIES}

    def take(self) -> Iterator[Measurement]:
        """Yield what the replica has recorded since the last call."""
        for name, counter in self._counters.items():
            counter.end_window()
            if count := counter.finished.count:
                values = counter.latest(min(count, _MAX_VALUES)) if isinstance(counter, Sample) else []
                yield Measurement(name, counter.finished, values)


def record_measurement(metrics: Metrics, process: int, measurement: Measurement) -> None:
    """Add a measurement to the metrics of the server."""
    metrics.declare_copy("ranges", measurement.name, "process").of(str(process)).merge(measurement.window, measurement.values)
