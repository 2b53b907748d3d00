"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.mesh.schema import ConfigEntryChange
from discovery.features.peering import schema as s
from discovery.model.commands import Command
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import ConfigEntryRequest
from tests.features.cases import Case, Filter, FixedLog


def export(peer: str, *names: str) -> Command:
    """Return the command that replaces the entry `exported-services`."""
    entry = {"Services": [{"Name": name, "Consumers": [{"Peer": peer}]} for name in names]}
    return ConfigEntryChange(
        ConfigEntryRequest(op="upsert", kind="exported-services", name="default", entry=entry), is_admitted=True
    )


def create_exports(*names: str) -> list[Command]:
    """Return the commands that create the peering `east`, and export services to it."""
    return [s.TokenCreation("east-id", "east", None, "secret"), export("east", *names)]


def instance(name: str, node: str = "n1", status: str = "passing", address: str = "10.0.0.1", port: int = 80) -> CheckServiceNode:
    """Return an instance as a peer sends it. Without a status, it has no check."""
    checks = [HealthCheck(check_id=f"{name}:overall-check", status=status, service_id=name)] if status else []
    return CheckServiceNode(Node(node=node, address=address), NodeService(id=name, service=name, port=port), checks)


DIALER: Final = s.Peering(id="west-id", name="west", peer_id="1", peer_server_name="server", peer_server_addresses=["a:1"])

ACCESS_CASES: Final = (
    Case(s.PEERING_GENERATE_TOKEN, s.TokenRequest(peer_name="none!"), ("peering:write",)),
    Case(s.PEERING_ESTABLISH, s.EstablishRequest(peer_name="none!"), ("peering:write",)),
    Case(s.PEERING_DELETE, s.DeletionRequest(name="none"), ("peering:write",)),
    Case(s.PEERING_DELETE, s.DeletionRequest(name="none"), ("operator:write",)),
    Case(s.PEERING_LIST, s.PeeringQuery(), ("peering:read",)),
    Case(s.PEERING_EXPORTS, s.PeeringQuery(name="east"), ("service:read:web",), "services"),
    Case(s.PEERING_EXPORTS, s.PeeringQuery(name="east"), ("mesh:write",), "services"),
)
FILTERS: Final = (Filter(s.PEERING_EXPORTS, s.PeeringQuery(name="east"), ("service",)),)
COMMAND_TAGS: Final = (
    ("TokenCreation", 80),
    ("Establishment", 81),
    ("SecretExchange", 82),
    ("SecretPromotion", 83),
    ("PeeringEnd", 84),
    ("ServiceImport", 85),
    ("ListImport", 86),
    ("TrustBundleImport", 87),
    ("AddressImport", 88),
    ("ContactChange", 89),
)
FIXED_LOGS: Final = (
    FixedLog(
        "peering",
        [
            [s.TokenCreation("east-id", "east", {"env": "test"}, "first")],
            [s.SecretExchange("east-id", "first", "second"), s.SecretPromotion("east-id", "second")],
            [s.Establishment(DIALER), s.Establishment(DIALER, "third"), s.AddressImport("west-id", ["b:2"])],
            [
                s.ContactChange("east-id", True, 10**18, remote=s.Remote(datacenter="dc2")),
                s.TrustBundleImport("east-id", "east.consul", ["root"]),
                s.ServiceImport("east-id", "api", [instance("api"), instance("api", "n2", "critical")]),
                s.ServiceImport("west-id", "api", [instance("api", port=81)]),
                s.ListImport("east-id", ["api", "db"]),
            ],
            [s.ContactChange("east-id", False, error="silent"), s.ListImport("west-id", [])],
            [s.PeeringEnd("west-id"), s.PeeringEnd("east-id", is_deletion=True)],
        ],
        "60406002bcb5a8dcf1c958aef4132deac4e0aea102d99041a39450fd037f19cd",
        "830f258bc918c82d96d097c3d1480620c508ef19258f51185c35eda20edda8d2",
    ),
)
