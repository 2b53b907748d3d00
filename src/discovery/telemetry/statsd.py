"""Export of the metrics to StatsD (UDP), statsite (TCP) and DogStatsD (UDP or a socket file).

An exporter reads the instruments once per second, so the code that records a value does no additional work.

Sources: StatsD's "Metric Types", Datadog's "Datagram Format", and the packets of Consul 1.8.7.
"""

import asyncio
import logging
import math
import os
import re
import socket
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from discovery.tasks import ThreadPool, runtime

from .instruments import Counter, Gauge, Instrument, Sample
from .logs import fields
from .metrics import Metrics

_log = logging.getLogger(__name__)

_INTERVAL_SECONDS: Final = 1.0
_SOCKET_FILE_THREAD: Final = ThreadPool("statsd-socket", 1)
_TIMEOUT_SECONDS: Final = 10.0
_WARNING_INTERVAL_SECONDS: Final = 60.0
_PACKET_BYTES: Final = 1400
_MAX_TIMER_VALUES: Final = 128
"""Maximum number of values that are sent for one timer in one interval. If there were more, the lines state a sample rate."""
_RESERVED_IN_NAME: Final = re.compile(r"[\s:|@#]")
_RESERVED_IN_TAG: Final = re.compile(r"[\s|,]")


class LineEncoder:
    """Encoder that turns the changes of all metrics into lines of StatsD or DogStatsD.

    `tags` are added to each DogStatsD line. If `tags` is None, the format is StatsD, which has no tags.
    """

    def __init__(self, metrics: Metrics, tags: Sequence[str] | None) -> None:
        self._metrics = metrics
        self._tags = tags
        self._reported: dict[Counter, tuple[int, float]] = {}
        """Count and total of each instrument at the previous call."""

    def encode_changes(self) -> Iterator[bytes]:
        """Yield the lines for all gauges, and for the events since the previous call."""
        # Datadog's agent adds the host as a tag.
        for name, labels, instrument, is_allowed in self._metrics.list_instruments(with_host=self._tags is None):
            # Blocked series are read too, or a reload that allows them would report all their earlier events.
            values = self._read_values(instrument)
            if values and is_allowed:
                full_name, tags = self._add_labels(name, labels)
                yield from (f"{full_name}:{value}{tags}\n".encode(errors="replace") for value in values)

    def _add_labels(self, name: str, labels: dict[str, str]) -> tuple[str, str]:
        """Return the parts of a StatsD line before and after the value. The labels go into the name or the tags."""
        if self._tags is None:
            return _RESERVED_IN_NAME.sub("_", ".".join((name, *labels.values()))), ""
        tags = [*self._tags, *(f"{label}:{value}" for label, value in labels.items())]
        text = ",".join(_RESERVED_IN_TAG.sub("_", tag) for tag in tags)
        return _RESERVED_IN_NAME.sub("_", name), f"|#{text}" if text else ""

    def _read_values(self, instrument: Instrument) -> list[str]:
        if isinstance(instrument, Gauge):
            return self._format_gauge(instrument.value) if instrument.has_value else []
        count, total = self._reported.get(instrument, (0, 0.0))
        new_count = instrument.count - count
        if not new_count:
            return []
        self._reported[instrument] = instrument.count, instrument.total
        if not isinstance(instrument, Sample):
            return [f"{instrument.total - total:.15g}|c"]
        values = instrument.latest(min(new_count, _MAX_TIMER_VALUES))
        rate = f"|@{len(values) / new_count:.9f}" if len(values) < new_count else ""
        return [f"{value * instrument.scale:f}|ms{rate}" for value in values]

    def _format_gauge(self, value: float) -> list[str]:
        if not math.isfinite(value):
            return []
        # StatsD subtracts a negative value from the current one.
        return ["0|g", f"{value:f}|g"] if value < 0 and self._tags is None else [f"{value:f}|g"]


def join_lines(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Yield packets of whole lines. Omit a line that is too long for a packet, which a very long service name can cause."""
    packet = b""
    for line in lines:
        if len(line) > _PACKET_BYTES:
            continue
        if len(packet) + len(line) > _PACKET_BYTES:
            yield packet
            packet = b""
        packet += line
    if packet:
        yield packet


async def export_metrics(metrics: Metrics, protocol: str, address: tuple[str, int] | str, tags: Sequence[str]) -> None:
    """Send the metrics to a host and port or to a socket file, until cancelled. Connect again after each failure."""
    encoder = LineEncoder(metrics, tags if protocol == "dogstatsd" else None)
    next_warning = 0.0
    while True:
        try:
            with await _connect(address, socket.SOCK_STREAM if protocol == "statsite" else socket.SOCK_DGRAM) as connection:
                await _send_periodically(encoder, connection)
        except (OSError, UnicodeError) as error:
            if runtime.monotonic() >= next_warning:
                next_warning = runtime.monotonic() + _WARNING_INTERVAL_SECONDS
                details = fields(collector=protocol, retry_seconds=_INTERVAL_SECONDS, error=error)
                _log.warning("metrics not sent, will retry", extra=details)
        await asyncio.sleep(_INTERVAL_SECONDS)


async def _send_periodically(encoder: LineEncoder, connection: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    while True:
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            for packet in join_lines(encoder.encode_changes()):
                await loop.sock_sendall(connection, packet)
                # Sending rarely waits, and Raft shares the event loop.
                await asyncio.sleep(0)
        await asyncio.sleep(_INTERVAL_SECONDS)


async def _connect(address: tuple[str, int] | str, kind: socket.SocketKind) -> socket.socket:
    loop = asyncio.get_running_loop()
    target: Any = address
    family = socket.AF_UNIX
    if isinstance(address, str):
        # On a hung file system, `connect` would block the event loop while it follows the path.
        await _SOCKET_FILE_THREAD.run(os.path.exists, address)
    else:
        # Go prefers IPv4, so collectors at `localhost` often listen only there.
        family, _, _, _, target = min(await loop.getaddrinfo(*address, type=kind), key=lambda found: found[0] != socket.AF_INET)
    connection = socket.socket(family, kind)
    try:
        connection.setblocking(False)
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            await loop.sock_connect(connection, target)
    except BaseException:
        connection.close()
        raise
    return connection
