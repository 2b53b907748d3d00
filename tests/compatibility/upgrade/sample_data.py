"""Objects of the main kinds, which this release and the previous one can write. `complete_data.py` has all kinds."""

import json
from pathlib import Path
from typing import Any

from tests.framework.agents import Agent
from tests.framework.waiting import until

TOKEN = "6f1c2a54-0b7e-4d39-8a15-3c9e7d2b4f60"
FLAGS = (
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{TOKEN}" default = "{TOKEN}" }} }}',
    "-hcl=connect { enabled = true }",
)


def create_server(directory: Path, *flags: str) -> Agent:
    return Agent(directory, "server", "-server", "-bootstrap", *FLAGS, *flags)


def create_client(server: Agent) -> Agent:
    flags = (f"-retry-join={server.address}", "-retry-interval=1s", *FLAGS, "-hcl=acl { enable_token_persistence = true }")
    return Agent(server.data_dir.parent, "client", *flags)


def adapt_flags(version: str, *agents: Agent) -> None:
    """Remove the settings that release 0.1.0 does not have, if that is `version`."""
    for agent in agents if version == "0.1.0" else ():
        agent.flags = tuple(flag for flag in agent.flags if not flag.startswith("-hcl"))


def read(agent: Agent, path: str) -> Any:
    """Return the response to a read, or its status if that is not 200."""
    status, _, data = agent.status_of("GET", f"/v1/{path}")
    return json.loads(data) if status == 200 else status


def write(agent: Agent, name: str) -> dict[str, Any]:
    """Create objects called `name`. Return the responses to reads of them, by path."""

    def put(path: str, body: object) -> Any:
        return agent.http("PUT", f"/v1/{path}", body)

    until(lambda: agent.put(f"{name}/binary?flags=7", bytes(range(256))), "the first write")
    service, check = {"Service": name, "Port": 80, "Tags": ["a"]}, {"Name": "up", "ServiceID": name, "Status": "warning"}
    put("catalog/register", {"Node": name, "Address": "192.0.2.1", "Service": service, "Check": check})
    session = put("session/create", {"Node": name, "Checks": [], "NodeChecks": []})["ID"]
    put(f"kv/{name}/lock?acquire={session}", b"held")
    put("txn", [{"KV": {"Verb": verb, "Key": f"{name}/deleted"}} for verb in ("set", "delete")])
    put("config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    query = agent.http("POST", "/v1/query", {"Name": name, "Service": {"Service": name}})["ID"]
    intention = agent.http("POST", "/v1/connect/intentions", {"SourceName": "a", "DestinationName": name, "Action": "deny"})["ID"]
    put("agent/service/register", {"Name": f"{name}-local", "Port": 81, "Check": {"TTL": "1h"}})
    paths = [
        *(f"kv/{name}/?recurse", f"health/service/{name}", f"session/info/{session}", f"config/service-defaults/{name}"),
        *(f"query/{query}", f"connect/intentions/{intention}", f"agent/service/{name}-local"),
    ]
    # Release 0.1.0 has neither ACLs nor a CA.
    if set(FLAGS) <= set(agent.flags):
        until(lambda: agent.http("GET", "/v1/connect/ca/roots")["Roots"], "the CA")
        policy = put("acl/policy", {"Name": name, "Rules": 'operator = "read"'})["ID"]
        role = put("acl/role", {"Name": name, "Policies": [{"ID": policy}]})["ID"]
        token = put("acl/token", {"Roles": [{"ID": role}]})["AccessorID"]
        paths += [f"acl/policy/{policy}", f"acl/role/{role}", f"acl/token/{token}", "connect/ca/roots"]
    return {path: agent.http("GET", f"/v1/{path}") for path in paths}


def verify(agent: Agent, responses: dict[str, Any], *, local: bool = True) -> None:
    """Assert that `agent` returns `responses`. `local`: also those about its own services."""
    for path, expected in responses.items():
        if local or not path.startswith("agent/"):
            compare(agent.http("GET", f"/v1/{path}"), expected, path)


def compare(found: Any, expected: Any, path: str) -> None:
    """Assert that the responses of two releases show the same objects. Leave out here the fields that this release adds."""
    assert found == expected, (path, found, expected)
