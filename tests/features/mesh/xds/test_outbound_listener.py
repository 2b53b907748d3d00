"""Filter chain that a transparent sidecar selects for each address, when the owners of other services write odd settings."""

from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from google.protobuf.json_format import MessageToDict

from discovery.features.mesh.entries.defaults import ExternalDestination
from discovery.features.mesh.envoy.transparent import list_destination_addresses
from discovery.features.mesh.xds.messages import ENDPOINTS, LISTENERS
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import Mesh, subscribe

OUTSIDE, CLOSED = "original-destination", "closed"
PROXY = "web-sidecar-proxy"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with Mesh(Agent(tmp_path_factory.mktemp("xds"), "dev", "-dev")) as mesh:
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready()
        mesh.add_service("web", Mode="transparent")
        register(mesh, "exit", "192.0.2.1", virtual="10.96.0.1", Kind="terminating-gateway")
        yield mesh
        assert "Traceback" not in mesh.agent.log()


def register(mesh: Mesh, name: str, address: str, virtual: str = "", **fields: object) -> None:
    service = {"Service": name, "Port": 20000, "TaggedAddresses": {"virtual": {"Address": virtual}} if virtual else {}}
    mesh.api("PUT", "catalog/register", {"Node": name, "Address": address, "Service": service | fields})


def add_sidecar(mesh: Mesh, name: str, address: str, virtual: str = "", *, is_direct: bool = False) -> None:
    proxy = {"DestinationServiceName": name, "TransparentProxy": {"DialedDirectly": is_direct}}
    register(mesh, f"{name}-proxy", address, virtual, Kind="connect-proxy", Proxy=proxy)


def add_destination(mesh: Mesh, name: str, *addresses: str, protocol: str = "tcp") -> None:
    mesh.write("service-defaults", name, Protocol=protocol, Destination={"Addresses": addresses, "Port": 80})


def link(mesh: Mesh, *names: str) -> None:
    mesh.write("terminating-gateway", "exit", Services=[{"Name": name} for name in names])


def read_resources(mesh: Mesh, kind: str) -> dict[str, Any]:
    # With a new token, the stream shares no query with earlier ones, and so has the latest writes.
    with subscribe(mesh.agent, PROXY, kind, str(uuid4())) as (_, responses):
        return {each.name: MessageToDict(each.resource) for each in next(responses).resources}


def select_chains(mesh: Mesh, *addresses: str, port: int = 80) -> list[str]:
    """Follow the matchers of the listener as Envoy does for connections without TLS."""
    listener = read_resources(mesh, LISTENERS)["outbound_listener:127.0.0.1:15001"]

    def select(address: str) -> str:
        step = {"matcher": listener["filterChainMatcher"]}
        while matcher := step.get("matcher"):
            tree = matcher["matcherTree"]
            value = {"DestinationIP": address, "DestinationPort": str(port)}.get(tree["input"]["name"])
            step = tree.get("exactMatchMap", {"map": {}})["map"].get(value) or matcher["onNoMatch"]
        return str(step["action"]["typedConfig"]["value"])

    return list(map(select, addresses))


def test_destination_counts_only_with_a_gateway(mesh: Mesh) -> None:
    add_destination(mesh, "bank", "203.0.113.1")
    add_destination(mesh, "unlinked", "203.0.113.1", "203.0.113.2", "other.example", protocol="http")
    link(mesh, "bank")
    assert select_chains(mesh, "203.0.113.1", "203.0.113.2", "203.0.113.3") == ["destination:bank/203.0.113.1", OUTSIDE, OUTSIDE]


def test_sidecar_of_a_destination_does_not_get_its_traffic(mesh: Mesh) -> None:
    add_sidecar(mesh, "both", "192.0.2.2")
    add_destination(mesh, "both", "203.0.113.4")
    link(mesh, "both")
    (endpoints,) = (str(each) for name, each in read_resources(mesh, ENDPOINTS).items() if ".both." in name)
    assert "192.0.2.1" in endpoints
    assert "192.0.2.2" not in endpoints


def test_destination_does_not_take_one_port_of_another_service(mesh: Mesh) -> None:
    add_sidecar(mesh, "api", "192.0.2.3", "10.96.0.3", is_direct=True)
    add_destination(mesh, "taker", "192.0.2.3", "10.96.0.3")
    link(mesh, "taker")
    assert select_chains(mesh, "192.0.2.3", "10.96.0.3") == [CLOSED, CLOSED]
    assert select_chains(mesh, "192.0.2.3", "10.96.0.3", port=81) == ["direct:api", "service:api"]


def test_service_does_not_close_its_own_address(mesh: Mesh) -> None:
    add_sidecar(mesh, "single", "192.0.2.4", "192.0.2.4", is_direct=True)
    assert select_chains(mesh, "192.0.2.4") == ["direct:single"]


def test_tagged_address_belongs_to_the_service_of_its_sidecar(mesh: Mesh) -> None:
    add_sidecar(mesh, "old", "192.0.2.5", "10.96.0.5")
    mesh.write("service-resolver", "old", Redirect={"Service": "new"})
    link(mesh, "plain")
    assert select_chains(mesh, "10.96.0.5", "10.96.0.1") == ["service:old", OUTSIDE]


@pytest.mark.parametrize(
    "addresses",
    [["a.b.example", "A-b.example"], [f"h{number}.example" for number in range(1001)]],
    ids=["same server name", "many"],
)
def test_unusable_destination_adds_nothing(mesh: Mesh, addresses: list[str]) -> None:
    add_destination(mesh, "odd", *addresses, protocol="http")
    link(mesh, "odd")
    assert select_chains(mesh, "203.0.113.9") == [OUTSIDE]


def test_destination_with_an_empty_name_is_refused_and_unusable_if_it_is_stored(mesh: Mesh) -> None:
    with pytest.raises(ValueError, match=r"400 .* is not an IP address or a host name"):
        add_destination(mesh, "odd", ".")
    # Old snapshots may have such entries.
    with pytest.raises(ValueError, match="expected an IP address or a host name"):
        list_destination_addresses(ExternalDestination(addresses=["."]))


def test_invalid_chain_of_one_service_does_not_withhold_the_listener(mesh: Mesh) -> None:
    add_sidecar(mesh, "good", "192.0.2.6", "10.96.0.6")
    mesh.write("service-resolver", "target", Subsets={"v1": {}})
    mesh.write("service-resolver", "broken", Redirect={"Service": "TARGET", "ServiceSubset": "v1"})
    # A write does not check the entries that refer to it in another letter case.
    mesh.write("service-resolver", "target")
    assert mesh.agent.status_of("GET", "/v1/discovery-chain/broken")[0] == 400
    assert select_chains(mesh, "10.96.0.6") == ["service:good"]
