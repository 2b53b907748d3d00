"""Tokens, requests and audit logs for the security tests."""

from tests.framework.agents import Agent
from tests.framework.waiting import until

ROOT = "7c0e5b1a-3d42-4f6b-8a19-52e6d7c4b930"
ACL = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" agent = "{ROOT}" }} }}'


def create_token(server: Agent, name: str, rules: str, secret: str = "") -> str:
    until(lambda: server.http("GET", f"/v1/acl/token/self?token={ROOT}"), "the management token")
    server.http("PUT", f"/v1/acl/policy?token={ROOT}", {"Name": name, "Rules": rules})
    return str(server.http("PUT", f"/v1/acl/token?token={ROOT}", {"Policies": [{"Name": name}], "SecretID": secret})["SecretID"])


def send(agent: Agent, path: str, token: str, body: object = None, method: str = "PUT") -> int:
    """Return the status of a request. It is 403 also for a rejected operation of a transaction or a bulk registration."""
    status, _, text = agent.status_of(method, f"/v1/{path}?token={token}", body)
    return 403 if status != 200 and b"Permission denied" in text else status


def read_audit(agent: Agent) -> str:
    return "".join(file.read_text() for file in sorted(agent.data_dir.glob("audit/*")))
