"""Defaults and warnings of the block `pod`."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Options

_NAME_RECLAIM_SECONDS: Final = 2.0


def complete(options: Options, _errors: ErrorCollector) -> Options:
    """Let a pod with an empty volume have the name of its predecessor soon. Kubernetes never gives a name to two pods."""
    if options.pod.probe_port <= 0:
        return options
    return replace(options, derived=replace(options.derived, name_reclaim_time=_NAME_RECLAIM_SECONDS))


def find_warnings(options: Options, _settings: Settings) -> Iterator[str]:
    if options.pod.probe_port <= 0:
        yield "pod has no effect without pod.probe_port. Set it to the port of the readiness probe."
