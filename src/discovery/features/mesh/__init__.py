"""Service mesh: CA, intentions, config entries, built-in proxy, Envoy and xDS.

In a mesh, services call each other through proxies, which encrypt the connections with mTLS. Each service has a *leaf
certificate* with its name. *Intentions* say which service may call which. *Config entries* set routes, protocols and
gateways. Consul's older name for the mesh is *Connect*.

Where to find what:

- `schema.py` has the records, log commands and RPC methods. `state/` stores them, and `entries/` defines the entries.
- `chains/` compiles the entries for routing into discovery chains.
- `http/` and `rpc/` have the endpoints, `leader/` the tasks of the leader, and `commands/` the command line.
- `ca/` creates and signs certificates. `leaf_certificates.py` renews those of an agent's services.
- `xds/` collects what a proxy needs, and sends it over Envoy's protocol xDS. `envoy/` converts it to Envoy's resources.
- `proxy/` is the built-in proxy, a simple alternative to Envoy.
"""

from typing import Final

from discovery.model.feature import Feature, Metric
from discovery.model.mesh.gateway_services import CATALOG_GATEWAY_SERVICES
from discovery.model.mesh.peers import INTERNAL_MESH_PEERS

from . import schema

ROOT_EXPIRY: Final = Metric("mesh.active-root-ca.expiry", "optional_gauge", "Seconds until the active root expires")
SIGNER_EXPIRY: Final = Metric("mesh.active-signing-ca.expiry", "optional_gauge", "Seconds until the signing certificate expires")
LEAF_EXPIRY: Final = Metric("mesh.leaf.expiry", "gauge", "Seconds until the first certificate of a service expires", initial=0)
LEAF_OVERDUE: Final = Metric(
    "mesh.leaf.overdue_seconds", "gauge", "Longest time since the renewal of a leaf became due", initial=0
)
INTERMEDIATE_OVERDUE: Final = Metric(
    "mesh.intermediate.overdue_seconds", "gauge", "Time since the renewal of the intermediate became due"
)
MISSING_ENTRIES: Final = Metric(
    "mesh.bootstrap.missing_entries", "optional_gauge", "Entries in config_entries.bootstrap that the cluster does not have"
)
XDS_STREAMS: Final = Metric("xds.server.streams", "gauge", "Open xDS streams of Envoy proxies", initial=0)
XDS_STREAM_LIMIT: Final = Metric("xds.server.stream_limit", "gauge", "limits.xds_max_streams of a server with gRPC", initial=0)

FEATURE: Final = Feature(
    package=__name__,
    needs_space=schema.needs_space,
    starts_on_server=lambda options: True,
    paths=(
        "/v1/config",
        "/v1/connect/",
        "/v1/agent/connect/",
        "/v1/discovery-chain/",
        "/v1/internal/ui/topology",
        "/v1/internal/ui/closed-proxies",
        "/v1/internal/service-virtual-ip",
    ),
    is_enabled=lambda o: (
        max(o.ports.grpc, o.ports.grpc_tls) > 0
        or o.auto_encrypt.tls
        or o.auto_encrypt.allow_tls
        or (o.server and bool(o.config_entries.bootstrap))
    ),
    keys=("connect.ca_", "config_entries.bootstrap"),
    extra="mesh",
    cli={
        "config": "Manages central config entries",
        "connect": "Runs service mesh proxies and manages the mesh CA",
        "intention": "Manages intentions, which allow or deny connections between services",
    },
    commands=(
        schema.ConfigEntryChange,
        schema.IntentionChange,
        schema.CaChange,
        schema.VaultCaChange,
        schema.CaSerial,
        schema.ReplicationStart,
        schema.VirtualIpChange,
    ),
    methods=(
        schema.CONFIG_ENTRY_APPLY,
        schema.CONFIG_ENTRY_LIST,
        schema.CONFIG_ENTRY_NAMES,
        schema.CONFIG_ENTRY_VALIDATE,
        schema.CONFIG_ENTRY_RESOLVE,
        CATALOG_GATEWAY_SERVICES,
        schema.DISCOVERY_CHAIN_GET,
        schema.INTERNAL_MESH_CONFIGURATION,
        schema.INTERNAL_API_GATEWAY,
        schema.INTERNAL_TOPOLOGY,
        schema.INTERNAL_CLOSED_PROXIES,
        INTERNAL_MESH_PEERS,
        *schema.VIRTUAL_IP_METHODS,
        schema.INTENTION_APPLY,
        schema.INTENTION_GET,
        schema.INTENTION_LIST,
        schema.INTENTION_MATCH,
        schema.INTENTION_CHECK,
        schema.CONNECT_CA_ROOTS,
        schema.CONNECT_CA_SIGN,
        schema.CONNECT_CA_SIGN_INTERMEDIATE,
        schema.CONNECT_CA_CONFIGURATION_GET,
        schema.CONNECT_CA_CONFIGURATION_SET,
    ),
    sections=schema.SECTIONS,
    capabilities=(
        schema.INTERMEDIATES,
        schema.VAULT_CA,
        schema.PROXY_READS,
        schema.API_GATEWAYS,
        schema.CLOSED_PROXIES,
        schema.PEER_TRUST,
        schema.ENTRY_EDITING,
        schema.ENTRY_REPLICATION,
        schema.VIRTUAL_IPS,
    ),
    metrics=(
        ROOT_EXPIRY,
        SIGNER_EXPIRY,
        LEAF_EXPIRY,
        LEAF_OVERDUE,
        INTERMEDIATE_OVERDUE,
        MISSING_ENTRIES,
        XDS_STREAMS,
        XDS_STREAM_LIMIT,
    ),
)
