"""Watches that the agent runs from its configuration."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: bool(options.watches),
    starts_on_reload=True,
    keys=("watches",),
)
