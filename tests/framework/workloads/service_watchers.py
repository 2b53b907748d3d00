"""Blocking queries for a service through a client agent."""

import json
import uuid

from tests.framework.agents import Agent, background


def read(agent: Agent, query: str) -> tuple[int, str, list[str]]:
    """Return the index, the backend and the nodes of `/v1/health/service/watched?<query>`."""
    _, headers, body = agent.exchange("GET", f"/v1/health/service/watched?{query}", timeout=60)
    return int(headers["X-Consul-Index"]), headers["X-Consul-Query-Backend"], [each["Node"]["Node"] for each in json.loads(body)]


def register(server: Agent, node: str, token: str = "") -> None:
    body = {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "watched"}}
    server.http("PUT", f"/v1/catalog/register?token={token}", body)


def watch_one_change(client: Agent, server: Agent, token: str = "") -> str:
    """Register an instance, assert that a blocking query returns it, and return the backend that has answered."""
    register(server, "first", token)
    index, node = read(client, f"token={token}")[0], f"node-{uuid.uuid4()}"
    with background() as pool:
        waiting = pool.submit(read, client, f"index={index}&token={token}")
        register(server, node, token)
        new_index, backend, nodes = waiting.result()
    assert new_index > index
    assert node in nodes
    return backend
