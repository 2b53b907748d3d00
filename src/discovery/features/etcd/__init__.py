"""etcd's v3 API."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
)
