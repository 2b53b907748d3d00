"""Data and a token for the tests of drivers."""

import uuid
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from tests.framework.features.sql.agents import SqlAgent


class Account(NamedTuple):
    agent: SqlAgent
    token: str
    name: str
    """Name of the only service that the token can read. Its three instances have the ports 8001 to 8003."""

    @property
    def prefix(self) -> str:
        """Prefix of the only keys that the token can read and write."""
        return f"{self.name}/"


@pytest.fixture(scope="module")
def account(secure_agent: SqlAgent) -> Iterator[Account]:
    name = f"driver-{uuid.uuid4().hex}"
    for service, port in ((name, 8001), (name, 8002), (name, 8003), (f"hidden-{name}", 8004)):
        instance = {"ID": f"{service}-{port}", "Service": service, "Port": port, "Tags": ["a", "b c"], "Meta": {"zone": "é"}}
        check = {"CheckID": instance["ID"], "Name": "c", "ServiceID": instance["ID"], "Status": "passing", "Output": "a\0b"}
        secure_agent.http(
            "PUT", "/v1/catalog/register", {"Node": name, "Address": "10.0.0.1", "Service": instance, "Check": check}
        )
    rules = (
        f'node "{name}" {{ policy = "read" }} service "{name}" {{ policy = "read" }} key_prefix "{name}/" {{ policy = "write" }}'
    )
    token = secure_agent.create_token(rules)
    yield Account(secure_agent, token["SecretID"], name)
    # Only a limited number of tokens can use the shared agent at the same time.
    secure_agent.http("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    secure_agent.http("PUT", "/v1/catalog/deregister", {"Node": name})
