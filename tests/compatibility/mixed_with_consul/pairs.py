"""Pairs of a server and a client agent, and the requests that tests send to them."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.framework.agents import Agent
from tests.framework.waiting import until

ROOT: Final = "5f1c0000-0000-4000-8000-000000000001"
SETTINGS: Final = f"""-hcl=primary_datacenter = "dc1" enable_central_service_config = true connect {{ enabled = true }}
encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=" ports {{ grpc = -1 }}
acl {{ enabled = true default_policy = "deny" token_ttl = "1s"
tokens {{ master = "{ROOT}" default = "{ROOT}" agent = "{ROOT}" }} }}"""
KEY: Final = ec.generate_private_key(ec.SECP256R1())
PUBLIC_KEY: Final = KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
INTENTION: Final = {"SourceName": "web", "DestinationName": "db", "SourceType": "consul", "Action": "deny", "Meta": {"a": ""}}
JWT_SETTINGS: Final = {"JWTValidationPubKeys": [PUBLIC_KEY], "JWTSupportedAlgs": ["ES256"], "BoundAudiences": ["a"]}
AUTH_METHOD: Final = {"Name": "m", "Type": "jwt", "MaxTokenTTL": "5m", "Config": JWT_SETTINGS}
LOGIN: Final = {
    "AuthMethod": "m",
    "BearerToken": jwt.encode({"aud": "a", "sub": "s", "iat": 1, "exp": 2**32}, jwt.Key.load(KEY, "ES256"), "ES256"),
}
SECRET: Final = "5f1c0000-0000-4000-8000-000000000002"


class Step(NamedTuple):
    """Request that makes the client call `methods`. Its response, as compact JSON, must match the pattern `expected`."""

    methods: str
    request: str
    expected: str = ""
    body: object = None
    saves: str = ""
    status: int = 200


def entry(kind: str, name: str, **fields: Any) -> Step:
    return Step("ConfigEntry.Apply", "PUT config", "true", {"Kind": kind, "Name": name, **fields})


def fill_in(text: str, ids: dict[str, str]) -> str:
    return re.sub(r"<([a-z-]+)>", lambda found: ids[found[1]], text)


def run_step(client: Agent, step: Step, ids: dict[str, str]) -> None:
    """Send a request. Repeat a read until it is right, because some depend on work in the background."""
    verb, path = fill_in(step.request, ids).split()
    responses = [b""]

    def send() -> bool:
        status, _, data = client.status_of(verb, f"/v1/{path}", step.body)
        responses[0] = data
        is_right_status = status == step.status if step.status else status >= 400
        return is_right_status and bool(re.search(fill_in(step.expected, ids), data.decode().strip(), re.DOTALL))

    try:
        assert until(send, "the response", 30) if verb == "GET" else send()
    except AssertionError, TimeoutError:
        pytest.fail(f"{step.methods}: {step.request} returned {responses[0][:1500]!r}, expected {step.expected}")
    if step.saves:
        created = json.loads(responses[0])
        ids |= {step.saves: created.get("ID") or created["AccessorID"], f"{step.saves}-secret": created.get("SecretID", "")}


def create_pair(directory: Path, server_type: type[Agent], client_type: type[Agent]) -> tuple[Agent, Agent]:
    server = server_type(directory, "server", "-server", "-bootstrap", SETTINGS)
    return server, client_type(directory, "client", f"-retry-join={server.address}", "-retry-interval=1s", SETTINGS)


@contextmanager
def run_pairs(*pairs: tuple[Agent, Agent]) -> Iterator[None]:
    """Run servers, each with its clients."""
    with ExitStack() as stack:
        for server in dict.fromkeys(server for server, _ in pairs):
            stack.callback(server.start().kill)
        for server, client in pairs:
            wait_for(server, "acl/token/self", bool)
            wait_for(server, "connect/ca/roots", lambda reply: reply["Roots"])
            stack.callback(client.start().kill)
        for _, client in pairs:
            wait_for(client, "acl/token/self", bool)
            # Consul's client rejects all tokens until it has noticed that the servers have the ACLs of release 1.4.
            wait_for(client, "agent/self", lambda reply: reply["Member"]["Tags"].get("acls", "1") == "1")
        yield


def wait_for(agent: Agent, path: str, is_expected: Callable[[Any], object]) -> None:
    until(lambda: is_expected(agent.http("GET", f"/v1/{path}")), f"{path} of {agent.name}", 90)
