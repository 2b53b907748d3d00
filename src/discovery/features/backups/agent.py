"""Start of the scheduled backups."""

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace

from discovery.config.options import Backup
from discovery.daemon.features import AgentContext
from discovery.daemon.kept_limits import keep_limit

from .retention import UNNAMED
from .schedule import BackupSchedule


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    options = agent.options
    server = agent.server
    assert server is not None
    owner = f"{options.datacenter}-{options.node_name}"

    def name_cluster() -> str:
        # The ID itself is a secret.
        cluster_id = server.replica.configuration.cluster_id
        return hashlib.sha256(f"backups {cluster_id}".encode()).hexdigest()[:16] if cluster_id else UNNAMED

    schedule = BackupSchedule(
        server.reader.schema,
        replace(options.backup, retain=keep_limit(agent, "backup.retain", options.backup.retain, Backup().retain)),
        owner,
        agent.metrics,
        is_current=server.dispatcher.confirm_consistency,
        save=server.save_backup,
        name_cluster=name_cluster,
        is_new_server=server.replica.has_started_uninitialized,
    )
    agent.feature_stats["earlier_clusters"] = schedule.describe_earlier_clusters
    agent.start_task(schedule.run)
    yield
