"""Example data: a shop in which a database node has failed."""

import json
from typing import Any

from tests.framework.agents import Agent
from tests.framework.waiting import until

TIMEOUT_OUTPUT = 'Get "http://127.0.0.1:8080/health": context deadline exceeded (Client.Timeout exceeded while awaiting headers)'
_REFUSAL_OUTPUT = "HTTP GET http://127.0.0.1:8080/health: 503 Service Unavailable Output: no connection to ledger-db"
_SIZES = {
    "accounts": 9, "alertmanager": 2, "api-gateway": 14, "audit-log": 3, "auth": 8, "billing-export": 1, "cart": 10,
    "catalog": 12, "checkout": 12, "clickhouse": 6, "coupons": 4, "image-resizer": 4, "ledger": 6, "mail-relay": 2,
    "search-api": 8, "payments": 12,
}  # fmt: skip
_TAGS = {"accounts": ["v4.2"], "api-gateway": ["v7.1"], "cart": ["v5.0"], "clickhouse": ["shard"], "payments": ["public", "eu"]}
_POOL = {"host": "ledger-db.service.consul", "port": 5432, "max_connections": 200, "replicas": {"lag_limit": "2s"}}


def instance(name: str, number: int = 1, status: str = "passing", output: str = "", group: str = "web") -> dict[str, Any]:
    """Return the registration of an instance with one check, on a node without an agent."""
    service_id = f"{name}-{number}"
    meta = {"version": "4.17.3" if number == 12 else "4.18.0"} if name == "payments" else {}
    return {
        "Node": f"{group}-{number:02}",
        "Address": f"10.4.{1 if group == 'web' else 2}.{10 + number}",
        "Service": {"ID": service_id, "Service": name, "Port": 8080, "Tags": _TAGS.get(name), "Meta": meta},
        "Checks": [{"CheckID": service_id, "Name": "health", "ServiceID": service_id, "Status": status, "Output": output}],
    }


def register(agent: Agent, *registrations: dict[str, Any]) -> None:
    agent.http("PUT", "/v1/catalog/register/bulk", registrations)


def fill_shop(agent: Agent) -> None:
    """Register the services and keys of the shop, except for its database."""
    register(agent, *(instance(name, number + 1) for name, size in _SIZES.items() for number in range(size)))
    agent.put("app/payments/pool", b"20")
    agent.put("infra/traefik/options", b"keepalive-pool: 32")
    agent.http("PUT", "/v1/connect/intentions/exact?source=checkout&destination=payments", {"Action": "allow"})
    session = agent.http(
        "PUT", "/v1/session/create", {"Name": "nightly export", "Node": "web-01", "NodeChecks": [], "Checks": []}
    )
    agent.put(f"jobs/export/lock?acquire={session['ID']}", b"")
    register(agent, instance("mail-relay", 1, "warning", "1,204 messages wait"))
    register(agent, instance("search-api", 6, "warning", "Heap 91 % of 4 GiB"))
    agent.put("app/ledger/pool", json.dumps(_POOL, indent=2).encode())
    resizer = instance("image-resizer", 4, "critical")
    resizer["Checks"][0] |= {"CheckID": "_service_maintenance:image-resizer-4", "Notes": "Rolling out 2.14"}
    register(agent, resizer)


def fail_database(agent: Agent, database: Agent) -> None:
    """Kill the agent of a database instance, and let the services fail that depend on it."""
    register(agent, instance("ledger-db", 1, group="db"), instance("ledger-db", 2, group="db"))
    database.http("PUT", "/v1/agent/service/register", {"ID": "ledger-db-3", "Name": "ledger-db", "Port": 8080})
    until(lambda: len(agent.http("GET", "/v1/health/service/ledger-db?passing")) == 3, "the third database")
    database.kill()
    until(lambda: len(agent.http("GET", "/v1/health/service/ledger-db?passing")) == 2, "the node to fail", timeout=60)
    register(agent, *(instance("ledger", number, "critical", _REFUSAL_OUTPUT) for number in (2, 5)))
    register(agent, *(instance("payments", number, "critical", TIMEOUT_OUTPUT) for number in (3, 7, 8)))
