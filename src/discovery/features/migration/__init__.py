"""Takeover of a Consul cluster, and conversion of Consul's snapshots."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    cli={"migrate": "Moves a running cluster to discovery"},
    archive_conversion="snapshot.conversion",
    requires=("mesh",),
)
