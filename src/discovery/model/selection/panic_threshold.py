"""Panic threshold: if the healthy fraction of a service's instances falls below it, lookups return unhealthy instances too.

The threshold is part of the metadata of the instances, which servers of every release and of Consul store unchanged.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from discovery.model.records import CheckServiceNode, shows_maintenance

META_KEY: Final = "panic_threshold"


class Selection(NamedTuple):
    """Instances that a lookup returns. `is_panic`: whether they include unhealthy ones."""

    instances: list[CheckServiceNode]
    is_panic: bool = False


def is_valid_threshold(threshold: float) -> bool:
    return 0 <= threshold <= 1


def apply_panic_threshold(matching: Sequence[CheckServiceNode], healthy: list[CheckServiceNode]) -> Selection:
    """Return the `healthy` instances, or all `matching` instances if the healthy fraction is below the panic threshold.

    If the instances have different thresholds, the highest applies. Instances in maintenance are neither counted nor returned,
    because an operator has removed them on purpose.
    """
    if len(healthy) == len(matching):
        return Selection(healthy)
    texts = {meta[META_KEY] for item in matching if (meta := item.service.meta) and META_KEY in meta}
    threshold = max(map(_parse_threshold, texts), default=0.0)
    if len(healthy) / len(matching) >= threshold:
        return Selection(healthy)
    # A prepared query can ignore the maintenance check, and then considers such an instance healthy.
    accepted = set(map(id, healthy))
    eligible = [item for item in matching if id(item) in accepted or not any(map(shows_maintenance, item.checks))]
    if eligible and len(healthy) / len(eligible) < threshold:
        return Selection(eligible, is_panic=True)
    return Selection(healthy)


def _parse_threshold(text: str) -> float:
    """Parse the panic threshold from a metadata value. Return 0 (no threshold) unless the value is a number from 0 to 1."""
    try:
        threshold = float(text)
    except ValueError:
        return 0.0
    return threshold if is_valid_threshold(threshold) else 0.0
