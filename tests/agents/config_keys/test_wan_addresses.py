"""`translate_wan_addrs`: the addresses that HTTP and DNS return for another datacenter."""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from tests.framework.agents import Agent, background
from tests.framework.waiting import until

LAN = ("10.0.0.1", "10.0.0.2", 80)
WAN = ("198.51.100.1", "198.51.100.2", 8080)
"""Address of the node, and address and port of its service."""
TRANSLATE = "-hcl=translate_wan_addrs = true"


class Agents(NamedTuple):
    server: Agent
    client: Agent
    remote: Agent
    """Server of dc2, the only agent without the option."""


def register(agent: Agent, name: str, **fields: object) -> None:
    service = {"Service": name, "Address": LAN[1], "Port": LAN[2], "Connect": {"Native": True}}
    service["TaggedAddresses"] = {"wan": {"Address": WAN[1], "Port": WAN[2]}}
    node = {"Node": name, "Address": LAN[0], "TaggedAddresses": {"wan": WAN[0]}}
    agent.http("PUT", "/v1/catalog/register", node | {"Service": service | fields})


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    directory = tmp_path_factory.mktemp("wan")
    remote = Agent(directory, "s2", "-server", "-bootstrap", "-datacenter=dc2")
    server = Agent(directory, "s1", "-server", "-bootstrap", f"-retry-join-wan={remote.address}", TRANSLATE)
    agents = Agents(server, Agent(directory, "c1", f"-retry-join={server.address}", TRANSLATE), remote)
    with contextlib.ExitStack() as stack:
        for agent in agents:
            stack.callback(agent.start().kill)
        for agent in agents:
            agent.ready()
        for agent in (server, remote):
            register(agent, "web")
        until(lambda: server.http("GET", "/v1/catalog/nodes?dc=dc2"), "a path to dc2")
        until(lambda: remote.http("GET", "/v1/catalog/nodes?dc=dc1"), "a path to dc1")
        yield agents


def read_instance(item: Any) -> tuple[object, ...]:
    return item["Node"]["Address"], item["Service"]["Address"], item["Service"]["Port"]


def read_addresses(agent: Agent, path: str, datacenter: str) -> tuple[object, ...]:
    """Return the addresses of the node and the service `web` in a response."""
    reply = agent.http("GET", f"/v1/{path}{'&' if '?' in path else '?'}dc={datacenter}")
    match reply[-1] if isinstance(reply, list) else reply:
        case {"ServiceAddress": address, "ServicePort": port, "Address": node}:
            return node, address, port
        case {"Node": {"Address": node}, "Services": [service] | {"web": service}} | {"Address": node, "Services": [service]}:
            return node, service["Address"], service["Port"]
        case {"targets": [target], "labels": labels}:
            return labels["__meta_consul_address"], target.split(":")[0], int(target.split(":")[1])
        case {"Address": node}:
            return (node,)
        case {"web": [item]} | item:
            return read_instance(item)
    raise AssertionError(reply)


PATHS = """
    catalog/nodes catalog/node/web catalog/node-services/web catalog/service/web catalog/service/web?cached catalog/connect/web
    health/service/web health/service/web?cached health/service/web?stale&passing health/service/web?index=1 health/connect/web
    health/service/web?filter=Service.Port==80 health/services internal/ui/nodes internal/ui/node/web
    discovery/prometheus?service=web
"""


@pytest.mark.effect_of("translate_wan_addrs")
@pytest.mark.parametrize("path", PATHS.split())
def test_http_has_wan_addresses_only_for_other_datacenters(agents: Agents, path: str) -> None:
    size = 1 if path == "catalog/nodes" else 3
    # The second response may come from a cache.
    for agent in (agents.server, agents.client) * 2:
        assert read_addresses(agent, path, "dc2") == WAN[:size]
        assert read_addresses(agent, path, "dc1") == LAN[:size]
    assert read_addresses(agents.remote, path, "dc1") == LAN[:size]


def test_blocking_query_returns_changed_wan_port(agents: Agents) -> None:
    path = "/v1/health/service/changing?dc=dc2"
    register(agents.remote, "changing")
    index = agents.client.exchange("GET", path)[1]["X-Consul-Index"]
    with background() as pool:
        waiting = [pool.submit(agent.http, "GET", f"{path}&index={index}") for agent in (agents.server, agents.client)]
        register(agents.remote, "changing", TaggedAddresses={"wan": {"Address": WAN[1], "Port": 9090}})
        for each in waiting:
            assert read_instance(each.result()[0]) == (*WAN[:2], 9090)


@pytest.mark.parametrize("parameters", ["", "?cached"])
def test_prepared_query_has_wan_addresses_after_failover(agents: Agents, parameters: str) -> None:
    register(agents.remote, "remote")
    for service, expected in (("web", LAN), ("remote", WAN)):
        target = {"Service": service, "Failover": {"Datacenters": ["dc2"]}}
        query = agents.server.http("POST", "/v1/query", {"Name": f"{service}{len(parameters)}", "Service": target})
        reply = agents.client.http("GET", f"/v1/query/{query['ID']}/execute{parameters}")
        assert read_instance(reply["Nodes"][0]) == expected
        assert str(agents.client.dns(f"{query['ID']}.query.consul").a.rdata) == expected[1]


@pytest.mark.parametrize(
    ("tagged", "expected"),
    [
        ({}, LAN[1]),
        ({"wan": WAN[1]}, WAN[1]),
        ({"wan": WAN[1], "lan_ipv6": "fd00::2"}, WAN[1]),
        ({"wan_ipv4": WAN[1]}, WAN[1]),
        ({"wan": "203.0.113.2", "wan_ipv4": WAN[1]}, WAN[1]),
        ({"wan": WAN[1], "wan_ipv6": "2001:db8::2"}, "2001:db8::2"),
    ],
)
def test_http_and_dns_select_the_same_address_of_an_agents_service(agents: Agents, tagged: dict[str, str], expected: str) -> None:
    addresses = {tag: {"Address": address, "Port": 80} for tag, address in tagged.items()}
    service = {"Name": "own", "Address": LAN[1], "Port": 80, "TaggedAddresses": addresses}
    agents.remote.http("PUT", "/v1/agent/service/register", service)
    path = "/v1/health/service/own?dc=dc2"
    until(lambda: [each["Service"]["Address"] for each in agents.client.http("GET", path)] == [expected], "the address")
    assert str(agents.server.dns("own.service.dc2.consul", "ANY").a.rdata) == expected
