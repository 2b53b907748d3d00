"""Calls of the servers' gRPC methods in virtual time."""

import contextlib
from typing import Final, NamedTuple
from urllib.parse import unquote

from dnslib import DNSRecord

from discovery.wire.grpc import MESSAGE_PREFIX, Status
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.features.login.providers import Signer
from tests.features.login.sso import ROOT
from tests.framework.agents import Agent
from tests.framework.operations.protobuf_fields import Field, Message, encode_message

LOGIN: Final = "/hashicorp.consul.acl.ACLService/Login"
LOGOUT: Final = "/hashicorp.consul.acl.ACLService/Logout"
FEATURES: Final = "/hashicorp.consul.dataplane.DataplaneService/GetSupportedDataplaneFeatures"
BOOTSTRAP: Final = "/hashicorp.consul.dataplane.DataplaneService/GetEnvoyBootstrapParams"
WATCH_SERVERS: Final = "/hashicorp.consul.serverdiscovery.ServerDiscoveryService/WatchServers"
QUERY: Final = "/hashicorp.consul.dns.DNSService/Query"
TCP, UDP = 1, 2
SIGNER: Final = Signer()


def add_auth_method(agent: Agent, **fields: str) -> str:
    """Create the auth method `pods`, and return a bearer token for which it grants the identity of the service `web`."""
    config = {"JWTValidationPubKeys": [SIGNER.pem], "ClaimMappings": {"user": "user"}}
    agent.http("PUT", f"/v1/acl/auth-method?token={ROOT}", {"Name": "pods", "Type": "jwt", "Config": config, **fields})
    rule = {"AuthMethod": "pods", "Selector": "value.user == web", "BindType": "service", "BindName": "web"}
    agent.http("PUT", f"/v1/acl/binding-rule?token={ROOT}", rule)
    return SIGNER.sign(user="web")


class Outcome(NamedTuple):
    """State of a call. `status` is None while it is open."""

    status: Status | None
    text: str
    messages: list[Message]


class OpenCall:
    """Call on a connection of its own."""

    def __init__(self, agent: Agent, path: str, request: dict[int, Field] | bytes = b"", token: str = "") -> None:
        self.connection = Connection(agent, keeps_data=True)
        self._stream = self.connection.open(path, {"x-consul-token": token})
        self.connection.send(self._stream, pack(request if isinstance(request, bytes) else encode_message(request)))

    def close(self) -> None:
        self.connection.close()

    def read(self, seconds: float = 0.02) -> Outcome:
        """Let the agents work, and return all that has arrived so far."""
        self.connection.wait(seconds)
        data, messages = bytes(self.connection.data[self._stream]), []
        while data:
            end = MESSAGE_PREFIX.size + MESSAGE_PREFIX.unpack_from(data)[1]
            messages.append(Message(data[MESSAGE_PREFIX.size : end]))
            data = data[end:]
        status, text = self.connection.results.get(self._stream, (None, ""))
        return Outcome(status, unquote(text), messages)

    def wait(self) -> Outcome:
        """Wait for the end of the call, or for the first message of a stream."""
        for _ in range(1000):
            if (outcome := self.read()).status is not None or outcome.messages:
                return outcome
        raise TimeoutError("the call has no response")


def call(agent: Agent, path: str, request: dict[int, Field] | bytes = b"", token: str = "") -> Outcome:
    with contextlib.closing(OpenCall(agent, path, request, token)) as started:
        return started.wait()


def log_in(agent: Agent, datacenter: str = "") -> str:
    """Return the secret of a new token of the auth method `pods`."""
    (response,) = call(agent, LOGIN, {1: "pods", 2: SIGNER.sign(user="web"), 6: datacenter}).messages
    return Message(response.get_bytes(1)).get_text(2)


def build_query(name: str, protocol: int = UDP) -> dict[int, Field]:
    return {1: bytes(DNSRecord.question(name).pack()), 2: protocol}


def look_up(agent: Agent, name: str, token: str = "", protocol: int = UDP) -> DNSRecord:
    (response,) = call(agent, QUERY, build_query(name, protocol), token).messages
    return DNSRecord.parse(response.get_bytes(1))


def list_addresses(response: Message) -> list[str]:
    """Return the addresses in a response of `WatchServers`, sorted."""
    return sorted(Message(each).get_text(2) for each in response.get_repeated(1))
