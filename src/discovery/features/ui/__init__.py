"""Web interface."""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    methods=(
        schema.INTERNAL_SERVICE_HEALTH,
        schema.INTERNAL_NODE_HEALTH,
        schema.INTERNAL_RECENT_CHANGES,
        schema.INTERNAL_WRITE_ACCESS,
        schema.KVS_SEARCH,
        schema.KVS_LOCKS,
    ),
    capabilities=(schema.UI,),
)
