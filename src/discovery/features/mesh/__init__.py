"""Service mesh: certificate authority, intentions, configuration entries, built-in proxy, Envoy and xDS."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
)
