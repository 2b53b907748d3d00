"""The optional features. They may import the core, which imports none of them. `model/feature.py` shows how to write one.

Ranges also need hooks in the core, which docs/contributing/architecture.md lists.
"""

from typing import Final

from . import (
    agent_commands,
    apply,
    backups,
    callers,
    cloud_join,
    dataplane,
    diagnostics,
    etcd,
    external_checks,
    history,
    kubernetes_sync,
    login,
    mesh,
    migration,
    peering,
    pods,
    prometheus,
    ranges,
    sql,
    status,
    ui,
    watches,
)

FEATURES: Final = (
    agent_commands.FEATURE,
    apply.FEATURE,
    backups.FEATURE,
    callers.FEATURE,
    cloud_join.FEATURE,
    dataplane.FEATURE,
    diagnostics.FEATURE,
    etcd.FEATURE,
    external_checks.FEATURE,
    history.FEATURE,
    kubernetes_sync.FEATURE,
    login.FEATURE,
    mesh.FEATURE,
    migration.FEATURE,
    peering.FEATURE,
    pods.FEATURE,
    prometheus.FEATURE,
    ranges.FEATURE,
    sql.FEATURE,
    status.FEATURE,
    ui.FEATURE,
    watches.FEATURE,
)
