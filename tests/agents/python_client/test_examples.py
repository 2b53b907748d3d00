"""The services of `examples/` under Uvicorn and Gunicorn, with ACLs, on our agent and on Consul."""

import json
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from discovery.testing import Agent, ApiError, Ports, run_agent
from discovery_client import Client, Resolver
from discovery_client.httpx import Transport
from tests.framework.installed_programs import find, needs
from tests.framework.ports import free_port

from .web_servers import GUNICORN, UVICORN, WAIT_SECONDS, Server, run_server, wait_for

ACL = {"enabled": True, "default_policy": "deny", "tokens": {"master": "secret", "agent": "secret"}}
COMMANDS = {"shop": f"{UVICORN} examples.shop:app", "stock": f"{GUNICORN} --workers 2 --preload examples.stock:app"}


@contextmanager
def run_consul(directory: Path) -> Iterator[Agent]:
    ports = Ports(*(free_port() for _ in Ports._fields))
    config = directory / "consul.json"
    config.write_text(json.dumps({"acl": ACL, "disable_update_check": True, "ports": {**ports._asdict(), "grpc": -1}}))
    command = [str(find("consul")), "agent", "-dev", "-node=real", f"-config-file={config}"]
    with (directory / "consul.log").open("w+b") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield Agent(ports, "real", "secret", log)
        finally:
            process.kill()


def create_token(agent: Agent, name: str) -> str | None:
    """Return None while Consul is still initializing its ACLs."""
    try:
        return str(agent.request("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]})["SecretID"])
    except ApiError:
        return None


@pytest.mark.parametrize("kind", ["ours", pytest.param("consul", marks=[needs("consul"), pytest.mark.long])])
def test_instances_are_replaced_under_load_without_a_failed_request(kind: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        agent = stack.enter_context(run_agent({"acl": ACL}) if kind == "ours" else run_consul(tmp_path))

        def start(name: str) -> Server:
            token = wait_for(lambda: create_token(agent, name), "a token")
            return stack.enter_context(run_server(COMMANDS[name], tmp_path, {**agent.environment, "CONSUL_HTTP_TOKEN": token}))

        def list_ports(query: str = "") -> list[int]:
            entries = (entry for name in COMMANDS for entry in agent.request("GET", f"/v1/health/service/{name}?{query}"))
            return [entry["Service"]["Port"] for entry in entries]

        old = [start(name) for name in COMMANDS]
        wait_for(lambda: list_ports("passing") == [server.port for server in old], "the first instances")

        resolver = Resolver(Client(agent.url, token=agent.token), timeout=WAIT_SECONDS)
        stack.callback(resolver.close)
        client = stack.enter_context(httpx.Client(transport=Transport(resolver), timeout=WAIT_SECONDS))
        offers: list[Any] = []
        finished = threading.Event()

        def send_requests() -> None:
            while not finished.wait(0.01):
                offers.append(client.get("http://shop.service.consul/").raise_for_status().json())

        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(finished.set)
        callers = [pool.submit(send_requests) for _ in range(3)]

        def wait_for_offer(servers: list[Server]) -> None:
            expected, first = {"shop": servers[0].port, "stock": servers[1].port, "price": "2 EUR"}, len(offers)
            wait_for(lambda: expected in offers[first:] or any(caller.done() for caller in callers), f"the response {expected}")

        wait_for_offer(old)
        new = [start(name) for name in COMMANDS]
        wait_for_offer(new)
        list(pool.map(Server.stop, old))
        wait_for_offer(new)
        finished.set()
        for caller in callers:
            caller.result()
        wait_for(lambda: list_ports() == [server.port for server in new], "only the new instances to remain")
