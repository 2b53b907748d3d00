"""Clusters with the feature on. A test that gets its agents only from here requests the fixture `both_back_ends`."""

import sqlite3
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Final

from discovery.features.callers import record, store
from tests.cluster.agents import Agent, Cluster, running, until

ENABLED: Final = "-hcl=callers { enabled = true }"


def run_cluster(
    folder: Path, servers: int = 1, *, clients: int = 1, flags: Sequence[str] = ()
) -> AbstractContextManager[Cluster]:
    """Run a cluster whose agents all count their lookups."""
    return running(Cluster(folder, servers, clients=clients, flags=[ENABLED, *flags]))


def read_records(server: Agent) -> dict[str, record.Record]:
    """Return the records in the file of a server, by node."""
    path = server.data_dir / store.FILE_NAME
    if not path.exists():
        return {}
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection:
        if not connection.execute("PRAGMA user_version").fetchone()[0]:
            return {}
        return {node: record.decode(data) for node, data in connection.execute("SELECT node, record FROM records")}


def wait_for_reports(cluster: Cluster) -> None:
    """Wait until each running server has a record of each agent."""
    names = {agent.name for agent in cluster.agents}
    servers = [server for server in cluster.servers if server.process is not None]
    until(lambda: all(names <= read_records(server).keys() for server in servers), "the reports of all agents")
