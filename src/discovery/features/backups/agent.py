"""Start of the scheduled backups."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from discovery.daemon.features import AgentContext

from .schedule import BackupSchedule


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    options, server = agent.options, agent.server
    assert server is not None
    owner = f"{options.datacenter}-{options.node_name}"
    agent.start_task(
        BackupSchedule(
            server.store.schema,
            options.backup,
            owner,
            agent.metrics,
            is_current=server.dispatcher.confirm_consistency,
            save=server.save_backup,
        ).run
    )
    yield
