"""Web interface."""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    starts_on_server=lambda options: options.ui,
    paths=(
        "/v1/internal/ui/service-health",
        "/v1/internal/ui/node-health",
        "/v1/internal/ui/changes",
        "/v1/internal/ui/kv-search",
        "/v1/internal/ui/locks",
        "/v1/internal/ui/permissions",
    ),
    home=lambda options: options.ui_path,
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
