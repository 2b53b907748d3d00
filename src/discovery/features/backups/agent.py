"""Start of the scheduled backups."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace

from discovery.config.options import Backup
from discovery.daemon.features import AgentContext
from discovery.daemon.kept_limits import keep_limit

from .schedule import BackupSchedule


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    options = agent.options
    server = agent.server
    assert server is not None
    owner = f"{options.datacenter}-{options.node_name}"
    agent.start_task(
        BackupSchedule(
            server.reader.schema,
            replace(options.backup, retain=keep_limit(agent, "backup.retain", options.backup.retain, Backup().retain)),
            owner,
            agent.metrics,
            is_current=server.dispatcher.confirm_consistency,
            save=server.save_backup,
        ).run
    )
    yield
