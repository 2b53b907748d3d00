"""Transfer of the leadership to a chosen server."""

from functools import partial

from tests.framework.agents import Agent, Cluster
from tests.framework.waiting import until


def make_leader(cluster: Cluster, server: Agent) -> None:
    server_id = server.http("GET", "/v1/agent/self")["Config"]["NodeID"]
    transfer = partial(server.http, "POST", f"/v1/operator/raft/transfer-leader?id={server_id}")
    until(lambda: cluster.leader() is server or not transfer(), f"{server.name} to lead")


def elect(cluster: Cluster, server: Agent) -> None:
    def leads() -> bool:
        if cluster.leader() is server:
            return True
        server.status_of("POST", f"/v1/operator/raft/transfer-leader?id={(server.data_dir / 'node-id').read_text()}")
        return False

    until(leads, f"the leadership of {server.name}")
