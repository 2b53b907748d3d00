"""ACL settings for agents, and HTTP requests with a token."""

import json
from pathlib import Path
from typing import Any

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import Result, run_in_process

MANAGEMENT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
RECOVERY = "recovery-secret"
ACL = f"""
acl {{
  enabled = true
  default_policy = "deny"
  enable_token_persistence = true
  tokens {{ agent_recovery = "{RECOVERY}" }}
}}
"""
SERVER_ACL = f'acl {{ tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'


class Operator:
    """Runs commands on an agent with a token."""

    def __init__(self, agent: Agent, token: str = "") -> None:
        self.address, self.token = f"{agent.address}:{HTTP_PORT}", token

    def run(self, *arguments: str, directory: Path | None = None, code: int = 0) -> Result:
        variables = {"CONSUL_HTTP_TOKEN": self.token}
        result = run_in_process(*arguments, address=self.address, variables=variables, directory=directory)
        assert result.code == code, result
        return result

    def read(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "-format=json").out)


def manage(agent: Agent, method: str, path: str, body: object = None) -> Any:
    return agent.http(method, f"{path}?token={MANAGEMENT}", body)


def create_token(agent: Agent, name: str, rules: str) -> tuple[str, str]:
    """Create a token with a policy of its own. Return its accessor and its secret."""
    manage(agent, "PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    token = manage(agent, "PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})
    assert isinstance(token, dict)
    return token["AccessorID"], token["SecretID"]


def call(agent: Agent, method: str, path: str, body: Any = None, token: str = MANAGEMENT) -> Any:
    """Send a request with a token. Return the status and the decoded body."""
    separator = "&" if "?" in path else "?"
    data = json.dumps(body).encode() if body is not None else None
    status, _, reply = agent.status_of(method, f"/v1/{path}{separator}token={token}", data)
    return status, json.loads(reply) if status == 200 and reply else reply.decode()


def succeeds(agent: Agent, method: str, path: str, token: str) -> bool:
    return call(agent, method, path, token=token)[0] == 200


def send(agent: Agent, method: str, path: str, body: object = None) -> Any:
    status, reply = call(agent, method, path, body)
    assert status == 200, reply
    return reply
