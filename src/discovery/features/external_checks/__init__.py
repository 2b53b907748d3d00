"""Checks of nodes that have no agent, registered as for consul-esm."""

from typing import Final

from discovery.model.feature import Feature, Metric

from . import schema

RUNNING_CHECKS: Final = Metric("external_checks.running", "gauge", "Checks of external nodes that this agent runs")
FROZEN_CHECKS: Final = Metric(
    "external_checks.frozen", "leader_gauge", "1 for an external check that no agent runs", labels=("external_node", "check")
)

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.enable_external_checks,
    # The leader must also notice that no agent has enabled this feature.
    starts_on_server=lambda _options: True,
    methods=(schema.EXTERNAL_REPORT, schema.EXTERNAL_FROZEN),
    capabilities=(schema.REPORTS,),
    paths=("/v1/internal/ui/frozen-checks",),
    metrics=(RUNNING_CHECKS, FROZEN_CHECKS),
)
