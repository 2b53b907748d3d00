"""Checks of nodes that have no agent, registered as for consul-esm."""

from typing import Final

from discovery.model.feature import Feature, Metric

RUNNING_CHECKS: Final = Metric("external_checks.running", "gauge", "Checks of external nodes that this agent runs")

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.enable_external_checks,
    metrics=(RUNNING_CHECKS,),
)
