"""Addresses for `retry_join` from AWS and Kubernetes."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
)
