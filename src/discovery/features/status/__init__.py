"""Cluster status for `discovery status` and the web UI: health, recent changes, key searches and server reports."""

from typing import Final

from discovery.model.feature import Feature, KeyRead

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    starts_on_server=lambda options: options.ui,
    paths=(
        "/v1/internal/ui/service-health",
        "/v1/internal/ui/node-health",
        "/v1/internal/ui/changes",
        "/v1/internal/ui/dns-status/",
        "/v1/internal/ui/kv-search",
        "/v1/internal/ui/locks",
        "/v1/internal/ui/permissions",
        "/v1/internal/ui/servers",
        "/v1/internal/ui/splits",
    ),
    methods=(
        schema.INTERNAL_SERVICE_HEALTH,
        schema.INTERNAL_NODE_HEALTH,
        schema.INTERNAL_RECENT_CHANGES,
        schema.INTERNAL_WRITE_ACCESS,
        schema.INTERNAL_SERVER_REPORTS,
        schema.INTERNAL_START_RECORDING,
        schema.KVS_SEARCH,
        schema.KVS_LOCKS,
    ),
    key_reads=(
        KeyRead(schema.KVS_SEARCH, lambda request: request.prefix, schema.merge_matches),
        KeyRead(schema.KVS_LOCKS, lambda _request: "", schema.merge_locks),
        KeyRead(
            schema.INTERNAL_RECENT_CHANGES,
            lambda request: request.key_prefix if request.is_part else None,
            schema.merge_recent_changes,
        ),
    ),
    capabilities=(schema.UI,),
    cli={"status": "Shows what is down, for how long, and why"},
)
