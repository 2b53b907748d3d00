"""Records what two peered Consul servers send to each other: `python -m tests.features.peering.record_consul CONSUL`.

The dialer connects to a proxy, which ends TLS and passes the bytes to the acceptor's plain gRPC port. Both clusters register the
same services, export them, change them, and then the dialer deletes the peering. After each step, the file has the new messages
of each side, and the instances that Consul has imported from them. The secrets in it belong to clusters that no longer exist.
"""

import asyncio
import base64
import json
import ssl
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from discovery.wire.grpc import MESSAGE_PREFIX
from discovery.wire.http2.frames import DATA, HEAD_BYTES, PREFACE
from tests.framework.agents import Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.waiting import until

RECORDING: Final = Path(__file__).with_name("consul-1.16.4.json")
NAMES: Final = ("api", "db", "empty", "web", "web-sidecar-proxy")
ROLES: Final = ("acceptor", "dialer")
HEARTBEAT: Final = base64.b64encode(b"\x2a\x00").decode()
TERMINATED: Final = base64.b64encode(b"\x22\x00").decode()


def _start_consul(program: str, directory: Path, name: str) -> Agent:
    """Start a server of the datacenter `name`."""
    flags = ("-server", "-bootstrap-expect=1", f"-datacenter={name}", "-grpc-port=8502", "-hcl=disable_update_check = true")
    agent = Agent(directory, name, *flags)
    agent.program = [program]
    return agent.start()


def register(agent: Agent, name: str, status: str = "passing", check: str = "", **service: object) -> None:
    body = {"Node": "host", "Address": "192.0.2.1", "NodeMeta": {"rack": "a"}, "TaggedAddresses": {"wan": "198.51.100.1"}}
    checks = [{"CheckID": check or name, "Name": "check", "ServiceID": name, "Status": status, "Output": "private"}]
    instance: dict[str, object] = {"Service": name, "Port": 80, **service}
    agent.http("PUT", "/v1/catalog/register", {**body, "Service": instance, "Checks": checks})


def export(agent: Agent, *names: str) -> None:
    services = [{"Name": name, "Consumers": [{"Peer": "other"}]} for name in names]
    agent.http("PUT", "/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})


def _register_all(agent: Agent) -> None:
    agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    register(agent, "api", Address="192.0.2.2", Tags=["v1", "blue"], Meta={"version": "1"}, Weights={"Passing": 3, "Warning": 2})
    register(agent, "db", "critical", "_service_maintenance:db")
    register(agent, "web")
    register(agent, "web-sidecar-proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": "web"})
    register(agent, "gateway", Kind="mesh-gateway", TaggedAddresses={"wan": {"Address": "198.51.100.2", "Port": 8443}})
    export(agent, "api", "db", "empty", "web")


def _change(agent: Agent) -> None:
    register(agent, "api", "critical")
    export(agent, "api", "web")


ACTIONS: Final = {"export": _register_all, "change": _change}


def read_imports(agent: Agent) -> dict[str, Any]:
    return {name: agent.http("GET", f"/v1/health/service/{name}?peer=other") for name in NAMES}


async def _forward(source: asyncio.StreamReader, target: asyncio.StreamWriter, messages: list[str]) -> None:
    streams = defaultdict[bytes, bytes](bytes)
    with closing(target), suppress(EOFError, OSError):
        while True:
            target.write(head := await source.readexactly(HEAD_BYTES))
            target.write(payload := await source.readexactly(int.from_bytes(head[:3])))
            data = streams[head[5:]] + (payload if head[3] == DATA else b"")
            while len(data) >= (end := MESSAGE_PREFIX.size + int.from_bytes(data[1 : MESSAGE_PREFIX.size])):
                messages.append(base64.b64encode(data[MESSAGE_PREFIX.size : end]).decode())
                data = data[end:]
            streams[head[5:]] = data


async def _record(directory: Path, agents: dict[str, Agent]) -> dict[str, Any]:
    acceptor, dialer = agents.values()
    sent: dict[str, list[str]] = {role: [] for role in ROLES}
    steps = []

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream = await asyncio.open_connection(acceptor.address, 8502)
        upstream[1].write(await reader.readexactly(len(PREFACE)))
        await asyncio.gather(_forward(reader, upstream[1], sent["dialer"]), _forward(upstream[0], writer, sent["acceptor"]))

    def end_step(name: str, has_ended: Any) -> None:
        until(lambda: all(map(has_ended, ROLES)), name, 300)
        imports = {"dialer": read_imports(acceptor), "acceptor": read_imports(dialer)}
        steps.append({"name": name, **{role: {"sent": sent[role][:], "imported": imports[role]} for role in ROLES}})
        for messages in sent.values():
            messages.clear()

    def run(token: dict[str, Any]) -> None:
        encoded = base64.b64encode(json.dumps(token).encode()).decode()
        dialer.http("POST", "/v1/peering/establish", {"PeerName": "other", "PeeringToken": encoded}, timeout=300)
        end_step("establishment", lambda role: HEARTBEAT in sent[role] and has_addresses())
        for name, expected in (("export", "passing"), ("change", "critical")):
            for agent in agents.values():
                ACTIONS[name](agent)
            end_step(name, partial(has_imported, expected))
        dialer.http("DELETE", "/v1/peering/other")
        end_step("deletion", lambda role: TERMINATED in sent["dialer"] and not any(read_imports(agents[role]).values()))

    def has_addresses() -> bool:
        return any(b"server-addrs" in base64.b64decode(message) for message in sent["acceptor"])

    def has_imported(status: str, role: str) -> bool:
        imports = read_imports(agents[role])
        is_complete = imports["web"] and imports["web-sidecar-proxy"] and bool(imports["db"]) == (status == "passing")
        return bool(is_complete and [each["Checks"][0]["Status"] for each in imports["api"]] == [status])

    created = await asyncio.to_thread(until, lambda: acceptor.http("POST", "/v1/peering/token", {"PeerName": "other"}), "a token")
    token, ca = json.loads(base64.b64decode(created["PeeringToken"])), Ca(directory)
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*ca.issue("proxy", token["ServerName"]))
    with closing(await asyncio.start_server(pass_on, address := fresh_address(), 8503, ssl=context)):
        root = await asyncio.to_thread(Path(ca.file).read_text)
        await asyncio.to_thread(run, token | {"CA": [root], "ManualServerAddresses": [f"{address}:8503"]})
    return {"token": created["PeeringToken"], "steps": steps}


def main(program: str) -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        agents = {role: _start_consul(program, Path(directory), role) for role in ROLES}
        for agent in agents.values():
            stack.callback(agent.kill)
        for agent in agents.values():
            agent.ready()
        # Consul sends its addresses only if it was already in the catalog when autopilot last reported a change.
        agents["acceptor"].kill()
        agents["acceptor"].start().ready()
        RECORDING.write_text(json.dumps(asyncio.run(_record(Path(directory), agents)), indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
