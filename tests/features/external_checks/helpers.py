"""Registration and results of checks on an external node."""

from typing import Any

from tests.framework.agents import Agent


def register(agent: Agent, definitions: dict[str, Any], **fields: object) -> None:
    """Register the external node `db` with a service, whose checks have the status `warning` until they run."""
    checks = [
        {"Name": name, "ServiceID": "db", "Status": "warning", "Definition": {"Interval": "1s", **definition}}
        for name, definition in definitions.items()
    ]
    node = {"Node": "db", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}}
    agent.http("PUT", "/v1/catalog/register", {**node, "Service": {"Service": "db"}, "Checks": checks, **fields})


def read_checks(agent: Agent, field: str = "Status", node: str = "db") -> dict[str, Any]:
    return {check["CheckID"]: check[field] for check in agent.http("GET", f"/v1/health/node/{node}")}
