"""Replay of the messages of Consul 1.16.4 against a server in each role. `record_consul.py` has created the recording."""

import asyncio
import base64
import json
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Self

import pytest

from discovery.features.peering import transport, wire
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.wire.grpc import MESSAGE_PREFIX
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.framework.agents import Agent, BackEnd, current_back_end, run_agent
from tests.framework.virtual.agents import run_virtual_agents

from .record_consul import ACTIONS, RECORDING, ROLES, read_imports

RECORDED: Final = json.loads(RECORDING.read_text())
TOKEN: Final = json.loads(base64.b64decode(RECORDED["token"]))


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the test replaces a function of the agent."""
    with run_virtual_agents(0) as virtual:
        yield virtual


def list_sent(step: dict[str, Any], role: str) -> list[bytes]:
    return [base64.b64decode(message) for message in step[role]["sent"]]


EXCHANGE: Final = {role: list_sent(RECORDED["steps"][0], role)[0] for role in ROLES}
"""Request and response of `ExchangeSecret`, which are the first message of each side."""


class ConsulAcceptor:
    """Replacement for the connections that our dialer opens."""

    is_writable = True

    def __init__(self, agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
        self.received_bytes = 0
        self._to_agent: deque[bytes] = deque()
        self._from_agent: list[bytes] = []
        monkeypatch.setattr(transport, "_connect", self._connect)
        agent.http("POST", "/v1/peering/establish", {"PeerName": "other", "PeeringToken": RECORDED["token"]})

    def replay(self, messages: list[bytes]) -> list[bytes]:
        """Pass messages to the agent, and return all that it has sent on the stream."""
        self._to_agent += messages
        current_back_end().sleep(2)
        return self._from_agent

    async def _connect(self, address: str, server_name: str, _context: object) -> Self:
        assert ([address], server_name) == (TOKEN["ServerAddresses"], TOKEN["ServerName"])
        return self

    async def call(self, path: str, message: bytes, **_options: object) -> bytes:
        assert (path, message) == (EXCHANGE_SECRET_PATH, EXCHANGE["dialer"])
        return EXCHANGE["acceptor"]

    def open_stream(self, path: str) -> Self:
        assert path == STREAM_RESOURCES_PATH
        return self

    def send(self, message: bytes) -> None:
        self._from_agent.append(message)

    async def receive(self) -> bytes:
        for _ in range(1000):
            if self._to_agent:
                return self._to_agent.popleft()
            await asyncio.sleep(0.1)
        raise AssertionError("the recording has ended")

    def close(self) -> None:
        pass


class ConsulDialer:
    """Connection to our acceptor. In the recorded messages, it replaces the ID and the secrets by those of the agent."""

    def __init__(self, agent: Agent, _monkeypatch: pytest.MonkeyPatch) -> None:
        token = json.loads(base64.b64decode(agent.http("POST", "/v1/peering/token", {"PeerName": "other"})["PeeringToken"]))
        self._replaced = {TOKEN[key]: token[key] for key in ("PeerID", "EstablishmentSecret")}
        self._connection = Connection(agent, keeps_data=True)
        self._stream = self._connection.open(EXCHANGE_SECRET_PATH, {})
        (reply,) = self.replay([EXCHANGE["dialer"]])
        self._replaced[wire.decode_exchange_reply(EXCHANGE["acceptor"])] = wire.decode_exchange_reply(reply)
        self._stream = self._connection.open(STREAM_RESOURCES_PATH, {})

    def replay(self, messages: list[bytes]) -> list[bytes]:
        for message in messages:
            changed = message
            for old, new in self._replaced.items():
                changed = changed.replace(old.encode(), new.encode())
            self._connection.send(self._stream, pack(changed))
        self._connection.wait(2)
        data, received = bytes(self._connection.data[self._stream]), []
        while data:
            end = MESSAGE_PREFIX.size + MESSAGE_PREFIX.unpack_from(data)[1]
            received.append(data[MESSAGE_PREFIX.size : end])
            data = data[end:]
        return received

    def close(self) -> None:
        self._connection.close()


def summarize(instance: dict[str, Any]) -> object:
    """Return the fields of an imported instance that its users read. Unlike Consul, we report maintenance as critical."""
    node, service = instance["Node"], instance["Service"]
    return (
        [node.get(key) or None for key in ("Node", "Address", "Datacenter", "PeerName", "Meta", "TaggedAddresses")],
        [service.get(key) or None for key in ("Kind", "ID", "Service", "Address", "Port", "Tags", "Meta", "Weights", "PeerName")],
        (service.get("TaggedAddresses") or {}).get("wan"),
        service.get("Proxy", {}).get("DestinationServiceName") or None,
        service.get("Connect", {}).get("PeerMeta"),
        [(each["CheckID"], each["Status"].replace("maintenance", "critical"), each["Output"]) for each in instance["Checks"]],
        [each["ServiceTags"] or None for each in instance["Checks"]],
    )


def describe_exports(messages: list[bytes]) -> dict[str, Any]:
    """Return the subscriptions in the messages of one side, and the latest content of each listed service."""
    decoded = list(map(wire.decode, messages))
    latest = {each.resource_id: each.content or b"" for each in decoded if isinstance(each, wire.Response)}
    domain = wire.decode_trust_bundle(latest["roots"])[0].encode()
    names = wire.decode_list(latest["exported-service-list"])
    exports: dict[str, Any] = {"types": {each.type_url for each in decoded if isinstance(each, wire.Request) and not each.nonce}}
    for name in (*names, *(f"{name}-sidecar-proxy" for name in names)):
        content = latest.get(name, b"").replace(domain, b"x" * len(domain))
        exports[name] = [
            (
                (each.node.node, each.node.address, each.node.datacenter, each.node.meta),
                (each.service.id, each.service.address, each.service.port, each.service.tags, each.service.meta),
                (meta := each.service.connect.peer_meta) and (meta.sni, sorted(meta.spiffe_id or []), meta.protocol),
                [(check.check_id, check.name, check.status.replace("maintenance", "critical")) for check in each.checks],
            )
            for each in map(wire.decode_instance, wire.split_list(content))
        ]
    return exports


@pytest.mark.parametrize(("role", "other"), [ROLES, ROLES[::-1]])
def test_server_agrees_with_consul_in_its_role(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str, other: str) -> None:
    flags = ("-server", "-bootstrap-expect=1", f"-datacenter={role}", "-grpc-port=8502", "-grpc-tls-port=8503")
    create: Any = ConsulDialer if role == "acceptor" else ConsulAcceptor
    consuls: dict[str, list[bytes]] = {each: [] for each in ROLES}
    with run_agent(tmp_path, role, *flags) as agent, closing(create(agent, monkeypatch)) as peer:
        *steps, deletion = RECORDED["steps"]
        for step in steps:
            new = {each: [message for message in list_sent(step, each) if message != EXCHANGE[each]] for each in ROLES}
            for each in ROLES:
                consuls[each] += new[each]
            if action := ACTIONS.get(step["name"]):
                action(agent)
            ours = peer.replay(new[other])
            for name, instances in read_imports(agent).items():
                assert list(map(summarize, instances)) == list(map(summarize, step[other]["imported"][name])), name
            assert describe_exports(ours) == describe_exports(consuls[role]), step["name"]

        if role == "dialer":
            assert wire.decode(ours[0]) == wire.decode(consuls[role][0])
        responses = [each for each in map(wire.decode, consuls[other]) if isinstance(each, wire.Response)]
        answers = [each for each in map(wire.decode, ours) if isinstance(each, wire.Request) and each.nonce]
        assert {each.type_url for each in responses} == describe_exports(ours)["types"]
        assert sorted((each.nonce, each.error) for each in answers) == sorted((each.nonce, None) for each in responses)
        peering = agent.http("GET", "/v1/peering/other")
        assert (peering["State"], peering["Remote"]["Datacenter"], peering.get("Error")) == ("ACTIVE", other, None)
        assert peering["StreamStatus"]["LastHeartbeat"]

        # This message is the same from both sides.
        peer.replay(list_sent(deletion, "dialer")[-1:])
        assert agent.http("GET", "/v1/peering/other")["State"] == "TERMINATED"
        assert not any(read_imports(agent).values())
        assert "Traceback" not in agent.log()
