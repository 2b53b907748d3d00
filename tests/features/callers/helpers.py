"""Clusters with the feature on. A test that gets its agents only from here requests the fixture `both_back_ends`."""

import sqlite3
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any, Final

from discovery.features.callers import record, store
from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

ENABLED: Final = "-hcl=callers { enabled = true }"


def run_cluster(
    directory: Path, servers: int = 1, *, clients: int = 1, flags: Sequence[str] = ()
) -> AbstractContextManager[Cluster]:
    """Run a cluster whose agents all count their lookups."""
    return running(Cluster(directory, servers, clients=clients, flags=[ENABLED, *flags]))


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


def register(agent: Agent, name: str, query: str = "", **fields: object) -> None:
    body = {"Node": "external", "Address": "10.0.0.1", "Service": {"Service": name, "Port": 80, **fields}}
    agent.http("PUT", f"/v1/catalog/register?{query}", body)


def ask(agent: Agent, query: str = "") -> Any:
    return agent.http("GET", f"/v1/callers?{query}")


def list_uses(agent: Agent, query: str = "") -> list[tuple[str, str]]:
    return [(row["Service"], row["Node"]) for row in ask(agent, query)["Callers"]]


def list_missing(agent: Agent, query: str = "") -> list[tuple[str, str]]:
    return [(missing["Node"] or missing["Datacenter"], missing["Reason"]) for missing in ask(agent, query)["Lacking"]]
