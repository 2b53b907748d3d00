"""Targets for Prometheus's `http_sd_configs`: all instances in one response."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(package=__name__, paths=("/v1/discovery/prometheus",))
