"""Checks of nodes that have no agent, registered as for consul-esm."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
)
