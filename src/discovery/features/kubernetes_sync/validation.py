"""Errors and warnings of the block `kubernetes_sync`."""

import re
from collections.abc import Iterator

from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Options

from .registrations import NODE_ADDRESS_TYPES


def validate(options: Options, errors: ErrorCollector) -> None:
    settings = options.kubernetes_sync
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]*", settings.node_name) or settings.node_name == options.node_name:
        text = "kubernetes_sync.node_name must consist of letters, digits, '-', '_' and '.', and must not be the name of an agent"
        errors.add(text, "kubernetes_sync.node_name")
    if not re.fullmatch(r"([A-Za-z0-9][A-Za-z0-9_.-]{0,127})?", settings.service_prefix):
        text = "kubernetes_sync.service_prefix must be at most 128 letters, digits, '-', '_' and '.', the first a letter or digit"
        errors.add(text, "kubernetes_sync.service_prefix")
    if settings.node_port_address not in NODE_ADDRESS_TYPES:
        text = f"kubernetes_sync.node_port_address must be one of {', '.join(NODE_ADDRESS_TYPES)}"
        errors.add(text, "kubernetes_sync.node_port_address")


def find_warnings(_options: Options, settings: Settings) -> Iterator[str]:
    if "kubernetes_sync.enabled" not in settings:
        yield "the kubernetes_sync block has no effect without kubernetes_sync.enabled = true"
