"""Watches that the agent runs from its configuration."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
)
