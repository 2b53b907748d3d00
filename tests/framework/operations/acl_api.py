"""Settings, JWT credentials and requests for tests of the ACL endpoints."""

import json
from typing import Any

from tests.framework.agents import Agent
from tests.framework.operations.acls import MANAGEMENT

UNKNOWN = "77777777-2222-3333-4444-555555555555"
SETTINGS = f'acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
JWT = {
    "JWTValidationPubKeys": [
        "-----BEGIN PUBLIC KEY-----\n"
        "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE07I8WxHMLLZEJU1XXoaOWEadAeZ6\n"
        "q11gfVJHM3+osnkJzxuE3nwWoFxYnbHGE5SMvagicEq7TLbc2dSWB1CWlg==\n"
        "-----END PUBLIC KEY-----\n"
    ],
    "JWTSupportedAlgs": ["ES256"],
    "ClaimMappings": {"user": "user"},
}
"""Public key of the token below, whose private key exists no more."""
BEARER = (
    "eyJhbGciOiJFUzI1NiIsInR5cCI6IkpXVCJ9.eyJuYmYiOjE1Nzc4MzY4MDAsImlhdCI6MTU3NzgzNjgwMCwiaXNzIjoiY2kiLCJzdWIiOiJhbm4iLCJleHAiOj"
    "QxMDI0NDQ4MDAsInVzZXIiOiJhbm4iLCJ0ZWFtIjoicmVkIiwiZ3JvdXBzIjpbIm9wcyIsImRldiJdfQ.Lpln1eBNCFiMnXEN405HhjDlFBY84ifuES3N_KcIcS9"
    "gmWXQtchxEsGgVP_ML3rdLI6oyIblwUASD2hsA8BtIg"
)


def call(agent: Agent, method: str, path: str, body: Any = None, token: str = MANAGEMENT) -> tuple[int, Any]:
    """Send a request with a token. Return the status, and the decoded body or the text of the error."""
    separator = "&" if "?" in path else "?"
    data = body.encode() if isinstance(body, str) else None if body is None else json.dumps(body).encode()
    status, _, reply = agent.status_of(method, f"/v1/{path}{separator}token={token}", data)
    return status, json.loads(reply) if status == 200 and reply.startswith((b"{", b"[", b"true")) else reply.decode()
