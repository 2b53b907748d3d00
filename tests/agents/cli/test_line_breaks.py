"""A name from the cluster cannot forge a line in the output of a command."""

from collections.abc import Iterator
from urllib.parse import quote

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, running
from tests.framework.command_line import run_in_process

NAMES = [f"a{each}forged" for each in ("\n", "\r\n", "\u2028")]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(Cluster(tmp_path_factory.mktemp("lines"), 1)) as cluster:
        (agent,) = cluster.servers
        for name in NAMES:
            agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Tags": [name]})
            agent.http("PUT", f"/v1/agent/service/maintenance/{quote(name)}?enable=true&reason={quote(name)}")
            agent.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": name}})
            agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": name})
            agent.http("POST", "/v1/connect/intentions", {"SourceName": name, "DestinationName": "db", "Action": "deny"})
            agent.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": name}}])
        yield agent


@pytest.mark.parametrize(
    "command",
    [
        "catalog services",
        "catalog services -tags",
        "catalog services -node=n",
        "config list -kind=service-defaults",
        "intention match db",
        "intention list",
        "maint",
        "kv get -keys",
        "kv get -recurse",
        "kv get -recurse -detailed",
    ],
)
def test_name_stays_in_its_line(server: Agent, command: str) -> None:
    result = run_in_process(*command.split(), address=f"{server.address}:{HTTP_PORT}")
    assert (result.code, "a\\nforged" in result.out) == (0, True), result
    assert not [line for line in result.out.splitlines() if line.startswith("forged")]
