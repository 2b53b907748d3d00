"""Our programs through which applications find services are callers. Those that show the cluster to an operator are not."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from discovery_client import Client
from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.waiting import until

from .helpers import run_cluster

pytestmark = pytest.mark.processes("child processes")

Row = tuple[str, str, str, bool]
"""Service, way, detail, and whether the lookup is open."""


@pytest.fixture
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Yield a client agent with some services. It reads its watches from `watches.json`."""
    directory = tmp_path_factory.mktemp("programs")
    (directory / "watches.json").write_text("{}")
    flags = ["-hcl=connect { enabled = true }", f"-config-file={directory / 'watches.json'}"]
    with run_cluster(directory, flags=flags) as cluster:
        [client] = cluster.clients
        for name in ("web", "db", "cache", "queue", "mail"):
            client.http("PUT", "/v1/agent/service/register", {"Name": name, "Port": 80})
        yield client


def expect(agent: Agent, rows: set[Row]) -> None:
    def compare() -> bool:
        callers = agent.http("GET", "/v1/callers")["Callers"]
        found = {(each["Service"], each["Via"], each["Detail"], each["Open"]) for each in callers}
        if found != rows:
            raise ValueError(f"surplus: {found - rows}, missing: {rows - found}")
        return True

    until(compare, "the callers")


def configure_watches(agent: Agent, *watches: object) -> None:
    agent.log_file.with_name("watches.json").write_text(json.dumps({"watches": watches}))
    agent.http("PUT", "/v1/agent/reload")


def test_commands_for_operators_are_no_callers(agent: Agent) -> None:
    address = f"{agent.address}:{HTTP_PORT}"
    assert "resolves consul.service.consul" in command_line.run_in_process("doctor", address=address).out
    for command in ("status web", "services zombies", "maint -enable -service=web", "catalog nodes -service=db"):
        result = command_line.run_in_process(*command.split(), address=address)
        assert result.code == 0, result
    # A report has all earlier lookups of its agent, so this last one shows that there were no others.
    expect(agent, {("db", "http", "", False)})


@pytest.mark.long
def test_watches_and_proxies_are_open_until_they_end(agent: Agent) -> None:
    address = f"{agent.address}:{HTTP_PORT}"
    with ExitStack() as stack:
        # This handler never returns, so its watch sends no second request.
        configure_watches(agent, {"type": "service", "service": "queue", "args": ["sleep", "600"]})
        stack.callback(configure_watches, agent)
        for command in (
            "watch -type=service -service=web true",
            f"connect proxy -service=shop -upstream=db:{agent.address}:9000",
        ):
            process = stack.enter_context(command_line.start(*command.split(), address=address))
            stack.callback(process.kill)
        client = stack.enter_context(Client(address))
        assert client.services.instances("mail")
        assert next(stack.enter_context(closing(client.services.watch("cache"))))
        ended: set[Row] = {("mail", "http", "", False), ("cache", "http", "", False)}
        waiting = [("queue", "watch", ""), ("web", "watch", ""), ("db", "upstream", "shop")]
        expect(agent, ended | {(*row, True) for row in waiting})
    expect(agent, ended | {(*row, False) for row in waiting})
