"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from msgspec.structs import replace

from discovery.features.mesh import schema as mesh
from discovery.features.mesh.ca.certificates import create_intermediate_request, create_key
from discovery.model import commands as c
from discovery.model.mesh.gateway_services import CATALOG_GATEWAY_SERVICES, Named
from discovery.model.mesh.peers import INTERNAL_MESH_PEERS, MeshPeersRequest
from discovery.model.mesh.virtual_ips import INTERNAL_VIRTUAL_IP, VirtualIp
from discovery.model.records import NodeService, Proxy
from discovery.model.rpc import requests as r
from tests.features.cases import CLUSTER_ID, Case, Filter, FixedLog

INTENTION: Final = mesh.Intention(source_name="web", destination_name="db", action="allow")
INTERMEDIATE_REQUEST: Final = create_intermediate_request(create_key("ec", 256), f"{CLUSTER_ID}.consul")
UPSTREAMS: Final = [mesh.UpstreamName(service_name=Named(f"service-{letter}")) for letter in "abc"]

ACCESS_CASES: Final = (
    Case(mesh.INTERNAL_MESH_CONFIGURATION, r.DCSpecificRequest(), ("operator:write",)),
    Case(mesh.CONNECT_CA_SIGN_INTERMEDIATE, mesh.CaSignRequest(csr=INTERMEDIATE_REQUEST), ("operator:write",)),
    Case(mesh.CONNECT_CA_CONFIGURATION_GET, r.DCSpecificRequest(), ("operator:write",)),
    Case(
        mesh.CONNECT_CA_CONFIGURATION_SET,
        mesh.CaConfigurationRequest(config=mesh.CaConfiguration(provider="consul", config={})),
        ("operator:write",),
    ),
    Case(mesh.CONFIG_ENTRY_LIST, r.ConfigEntryQuery(kind="service-defaults"), ("service:read:web",), "entries"),
    Case(mesh.CONFIG_ENTRY_NAMES, r.ConfigEntryQuery(name="web"), ("service:read:web",), "entries"),
    Case(mesh.CONFIG_ENTRY_VALIDATE, r.ConfigEntryRequest(op="upsert", kind="service-defaults", name="a"), ("service:write:a",)),
    Case(mesh.CONFIG_ENTRY_APPLY, r.ConfigEntryRequest(op="upsert", kind="proxy-defaults", entry={}), ("operator:write",)),
    Case(
        mesh.CONFIG_ENTRY_APPLY,
        r.ConfigEntryRequest(op="upsert", kind="service-resolver", name="a", entry={"Redirect": {"Service": "b"}}),
        ("service:write:a", "service:read:b"),
    ),
    Case(mesh.CONFIG_ENTRY_RESOLVE, mesh.ServiceConfigRequest(name="web"), ("service:read:web",)),
    Case(CATALOG_GATEWAY_SERVICES, r.ServiceSpecificRequest(service_name="gateway"), ("service:read:gateway",)),
    Case(mesh.INTERNAL_API_GATEWAY, r.ConfigEntryQuery(name="edge"), ("service:write:edge", "operator:read")),
    Case(mesh.INTERNAL_TOPOLOGY, mesh.TopologyRequest(name="web"), ("service:read:web",)),
    Case(mesh.INTERNAL_CLOSED_PROXIES, r.DCSpecificRequest(), ("service:read:closed",), "proxies"),
    Case(INTERNAL_MESH_PEERS, MeshPeersRequest(service_name="web"), ("service:write:web",)),
    Case(mesh.DISCOVERY_CHAIN_GET, mesh.DiscoveryChainRequest(name="web"), ("service:read:web",)),
    Case(mesh.INTERNAL_VIRTUAL_IPS, r.DCSpecificRequest(), ("service:read:web",), "services"),
    Case(INTERNAL_VIRTUAL_IP, r.ServiceSpecificRequest(service_name="web"), ("service:read:web",), "services"),
    Case(mesh.INTERNAL_SET_VIRTUAL_IPS, mesh.ManualVirtualIpsRequest(service="web"), ("mesh:write",)),
    Case(mesh.INTENTION_LIST, r.DCSpecificRequest(), ("intention:read:db",), "intentions"),
    Case(mesh.INTENTION_GET, mesh.IntentionQueryRequest(intention_id="{intention}"), ("intention:read:web",)),
    Case(
        mesh.INTENTION_MATCH,
        mesh.IntentionQueryRequest(match=mesh.IntentionQueryMatch("destination", [mesh.IntentionMatchEntry(name="db")])),
        ("intention:read:db",),
    ),
    Case(
        mesh.INTENTION_MATCH,
        mesh.IntentionQueryRequest(match=mesh.IntentionQueryMatch("destination"), peers_for="db"),
        ("service:write:db",),
    ),
    Case(
        mesh.INTENTION_CHECK,
        mesh.IntentionQueryRequest(check=mesh.IntentionQueryCheck(source_name="web", destination_name="db")),
        ("service:read:db",),
    ),
    Case(
        mesh.INTENTION_APPLY,
        mesh.IntentionRequest(op="update", intention=replace(INTENTION, id="{intention}", action="deny")),
        ("intention:write:db",),
    ),
)
FILTERS: Final = (
    Filter(mesh.CONFIG_ENTRY_LIST, r.ConfigEntryQuery(kind="service-defaults"), ("service",)),
    Filter(mesh.CONFIG_ENTRY_LIST, r.ConfigEntryQuery(kind="service-intentions"), ("intention",)),
    Filter(mesh.CONFIG_ENTRY_NAMES, r.ConfigEntryQuery(), ("service", "intention")),
    Filter(
        mesh.CONFIG_ENTRY_RESOLVE,
        mesh.ServiceConfigRequest(name="other", upstream_service_names=UPSTREAMS),
        ("service",),
        is_reported=False,
    ),
    Filter(mesh.DISCOVERY_CHAIN_GET, mesh.DiscoveryChainRequest(name="service-b"), ("service",)),
    Filter(CATALOG_GATEWAY_SERVICES, r.ServiceSpecificRequest(service_name="gateway"), ("service",)),
    Filter(mesh.INTERNAL_TOPOLOGY, mesh.TopologyRequest(name="other"), ("service",), is_reported=False),
    Filter(mesh.INTERNAL_CLOSED_PROXIES, r.DCSpecificRequest(), ("service",), is_reported=False),
    Filter(mesh.INTERNAL_VIRTUAL_IPS, r.DCSpecificRequest(), ("service",)),
    Filter(INTERNAL_VIRTUAL_IP, r.ServiceSpecificRequest(service_name="service-b"), ("service",)),
    Filter(mesh.INTENTION_LIST, r.DCSpecificRequest(), ("intention",)),
    Filter(mesh.INTENTION_GET, mesh.IntentionQueryRequest(intention_id="{other to service-b}"), ("intention",)),
    Filter(mesh.INTENTION_GET, mesh.IntentionQueryRequest(intention_id="{service-b to other}"), ("intention",)),
    Filter(
        mesh.INTENTION_MATCH,
        mesh.IntentionQueryRequest(match=mesh.IntentionQueryMatch("destination", [mesh.IntentionMatchEntry(name="service-b")])),
        ("intention",),
    ),
)
WHOLE_FILTERS: Final = (mesh.INTERNAL_API_GATEWAY, INTERNAL_MESH_PEERS)
COMMAND_TAGS: Final = (
    ("ConfigEntryChange", 7),
    ("IntentionChange", 8),
    ("CaChange", 17),
    ("CaSerial", 18),
    ("VaultCaChange", 20),
    ("ReplicationStart", 131),
    ("VirtualIpChange", 133),
)
FIXED_LOGS: Final = (
    FixedLog(
        "virtual IPs",
        [
            [mesh.VirtualIpChange(0, 2, [VirtualIp("Web", "240.0.0.1"), VirtualIp("db", "240.0.0.2", gateways=("out",))], [])],
            [mesh.VirtualIpChange(1, 2, [VirtualIp("Web", "240.0.0.1", ("10.0.0.1",))], ["db"])],
            [mesh.VirtualIpChange(1, 3, [VirtualIp("late", "240.0.0.3")], [])],
        ],
        "212e49578cda364b8989ab5f02f03ffba77ed7081e30d433527b8f144ad15f84",
        "8130f74a109cba382a2b089358460a725bdb15c46365ca5c606873213cdfb837",
    ),
)


def register_closed_gateway(node: str, name: str) -> c.Register:
    """Return the command for a gateway that rejects all traffic."""
    proxy = Proxy(config={"envoy_public_listener_json": "{}"})
    service = NodeService(kind="mesh-gateway", id=f"{node}.{name}.gateway", service=name, port=1, proxy=proxy)
    return c.Register(r.RegisterRequest(node=node, skip_node_update=True, service=service), "2026-01-01T00:00:00Z")
