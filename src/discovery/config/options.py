"""Options of the agent, with one struct for each section of Consul's configuration language.

Each field has the name of its key: `options.dns_config.max_stale` is `dns_config { max_stale }`. Durations are in seconds.
Defaults are defined only here and in `model/settings/sections.py`;
`schema` derives the known keys, their types and defaults from these structs. When a key gets an
effect, add a field here, remove the key from the tables in `schema`, and describe it in
docs/reference/descriptions/configuration.yml.

The keys of features have their types here too, because a binary without a feature must still read them (`Needs`).

Source: Consul documentation (agent configuration reference).
"""

# ruff: noqa: RUF012  msgspec copies empty defaults, but ruff does not see that an imported `Section` is a Struct.

from typing import Annotated, Final, NamedTuple

import msgspec

from discovery.model.settings.sections import DnsConfig, HttpConfig, Limits, Seconds, Section
from discovery.model.settings.value_types import ValueType

LAN_KEYRING: Final = "serf/local.keyring"
"""File in `data_dir` with the keys of the LAN pool. If it exists, `encrypt` is ignored."""

Secret = Annotated[str, ValueType.SECRET]
"""Text that is never shown or logged."""
Address = Annotated[str, ValueType.ADDRESS]
"""One IP address, or a template that returns one."""
Addresses = Annotated[tuple[str, ...], ValueType.ADDRESSES]
"""IP addresses, configured as one text with spaces between them. It may contain templates."""
Hosts = Annotated[tuple[str, ...], ValueType.HOSTS]
"""A list of hosts, each with an optional port. It may contain templates."""
Definitions = tuple[dict[str, object], ...]
"""Services or checks as bodies of the HTTP API. Durations remain text."""


class Needs(NamedTuple):
    """Annotation of a key that needs an optional feature. A binary without that feature warns if the key is set."""

    feature: str
    is_protection: bool = False
    """Whether the key is a security measure. If so, a binary without the feature refuses to start instead of warning."""


class NodeLocality(Section, frozen=True, kw_only=True):
    """Place where the agent runs. The catalog shows it with the node."""

    region: str = ""
    zone: str = ""


class Ports(Section, frozen=True, kw_only=True):
    """Ports of the listeners. A port of 0 or less disables the listener."""

    dns: int = 8600
    http: int = 8500
    https: int = -1
    grpc: int = -1
    grpc_tls: int = -1
    serf_lan: int = 8301
    serf_wan: int = 8302
    server: int = 8300
    sql: Annotated[int, Needs("sql")] = -1
    sidecar_min_port: int = 21000
    sidecar_max_port: int = 21255
    expose_min_port: int = 21500
    expose_max_port: int = 21755


class ListenAddresses(Section, frozen=True, kw_only=True):
    """Addresses of the client interfaces. All except DNS and SQL may use `unix://path`. The default is `client_addr`."""

    dns: Addresses = ()
    http: Addresses = ()
    https: Addresses = ()
    grpc: Addresses = ()
    grpc_tls: Addresses = ()
    sql: Addresses = ()


class UnixSockets(Section, frozen=True, kw_only=True):
    """Owner and mode of the socket files of `unix://` addresses."""

    user: str = ""
    """Name or number of the owner. Empty: the user of the process."""
    group: str = ""
    """Name or number of the group. Empty: the group of the process."""
    mode: str = ""
    """Octal permissions such as `770`. Empty: the process's umask applies."""


class TlsInterface(Section, frozen=True, kw_only=True):
    """TLS settings of one interface.

    After loading, unset fields have the values of `tls.defaults` or of the top-level TLS keys.
    """

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    verify_incoming: bool = False
    tls_min_version: str = "tls12"
    tls_cipher_suites: str = ""


class InternalRpcTls(TlsInterface, frozen=True, kw_only=True):
    """TLS settings of the server port, and of connections to the server ports of other agents."""

    verify_outgoing: bool = False
    verify_server_hostname: bool = False


class GrpcTls(TlsInterface, frozen=True, kw_only=True):
    use_auto_cert: bool = False
    """Whether the port uses the certificate from `auto_encrypt` if there is no `cert_file`."""


class Tls(Section, frozen=True, kw_only=True):
    internal_rpc: InternalRpcTls = InternalRpcTls()
    https: TlsInterface = TlsInterface()
    grpc: GrpcTls = GrpcTls()
    sql: TlsInterface = TlsInterface()


class Performance(Section, frozen=True, kw_only=True):
    raft_multiplier: int = 5
    """Factor for the heartbeat and election timeouts of 1 s and the leader lease of 500 ms; 1 to 10."""
    leave_drain_time: Seconds = 5.0
    rpc_hold_timeout: Seconds = 7.0


class Telemetry(Section, frozen=True, kw_only=True):
    metrics_prefix: str = "consul"
    disable_hostname: bool = False
    prometheus_retention_time: Seconds = 0.0
    """Any positive time enables the metrics for Prometheus, and 0 disables them."""
    filter_default: bool = True
    prefix_filter: tuple[str, ...] = ()
    """`+prefix` allows metrics, `-prefix` blocks them."""
    statsd_address: str = ""
    statsite_address: str = ""
    dogstatsd_addr: str = ""
    dogstatsd_tags: tuple[str, ...] = ()


class GossipWan(Section, frozen=True, kw_only=True):
    gossip_interval: Seconds = 0.5
    gossip_nodes: int = 3
    probe_interval: Seconds = 5.0
    probe_timeout: Seconds = 3.0
    suspicion_mult: int = 6
    retransmit_mult: int = 4


class GossipLan(Section, frozen=True, kw_only=True):
    gossip_interval: Seconds = 0.2
    gossip_nodes: int = 3
    probe_interval: Seconds = 1.0
    probe_timeout: Seconds = 0.5
    suspicion_mult: int = 4
    retransmit_mult: int = 4


class UiConfig(Section, frozen=True, kw_only=True):
    dashboard_url_templates: dict[str, str] = {}
    """The entry `service` is the address of a dashboard, with the placeholders `{{Service.Name}}` and `{{Datacenter}}`."""


class AclTokens(Section, frozen=True, kw_only=True):
    """Tokens that this agent uses. Tokens that it sends to servers have an effect only if the servers use ACLs."""

    default: Secret = ""
    """Token for the requests of clients that send no token."""
    agent: Secret = ""
    """Token for the agent's own requests."""
    agent_master: Secret = ""
    """Recovery token, with which an operator can use this agent's own endpoints even if no server can be reached."""
    master: Secret = ""
    """Secret of the initial management token. The leader creates this token, but does not create it again after it was revoked.
    """
    replication: Secret = ""
    config_file_service_registration: Secret = ""
    dns: Secret = ""
    history: Secret = ""
    """Token with which a client agent records its history. Consul does not have this token."""


class InitialTokens(Section, frozen=True, kw_only=True):
    """Secrets of tokens that the leader of a new cluster creates, each with a policy. Consul does not have this block."""

    agent: Secret = ""
    """Token for `acl.tokens.agent`. It may write nodes, and read services and agents."""
    dns: Secret = ""
    """Token for `acl.tokens.dns`. It may read nodes, services and prepared queries."""
    metrics: Secret = ""
    """Token for Prometheus. It may read the metrics, settings and logs of agents."""


class Acl(Section, frozen=True, kw_only=True):
    enabled: bool = False
    mode: str = "enforce"
    """With `report`, missing permissions are logged, but requests are allowed. Consul does not have this option."""
    default_policy: str = "allow"
    down_policy: str = "extend-cache"
    token_ttl: Seconds = 30.0
    policy_ttl: Seconds = 30.0
    role_ttl: Seconds = 30.0
    enable_key_list_policy: bool = False
    enable_token_persistence: bool = False
    enable_token_replication: bool = False
    tokens: AclTokens = AclTokens()
    initial_tokens: InitialTokens = InitialTokens()

    def is_denying_by_default(self) -> bool:
        """Return whether requests without a matching rule are denied."""
        return self.enabled and self.default_policy == "deny" and self.mode == "enforce"


class Autopilot(Section, frozen=True, kw_only=True):
    """Initial autopilot settings, which the first leader writes into the cluster's state."""

    cleanup_dead_servers: bool = True
    last_contact_threshold: Seconds = 0.2
    max_trailing_logs: int = 250
    min_quorum: int = 0
    """Number of voters that must remain when dead servers are removed.

    The default is `bootstrap_expect`, if that is 3 or more.
    """
    server_stabilization_time: Seconds = 10.0
    redundancy_zone_tag: str = ""
    """Key in `node_meta` that contains a server's zone. If it is empty, redundancy zones are not used."""
    disable_upgrade_migration: bool = False
    upgrade_version_tag: str = ""
    """Key in `node_meta` that contains a server's version. If it is empty, the binary's version is used."""


class Audit(Section, frozen=True, kw_only=True):
    """Log of all requests to the HTTP API. `sink` has the settings of each destination by its name (see `audit`)."""

    enabled: bool = False
    sink: dict[str, object] = {}


class Backup(Section, frozen=True, kw_only=True):
    """Scheduled backups of a server."""

    directory: Annotated[str, Needs("backups")] = ""
    """Directory for the backup files. If it is empty, no backups are made."""
    interval: Seconds = 3600.0
    """Time between two backups."""
    retain: int = 30
    """Maximum number of backups to keep. With 0, no backup is deleted."""
    args: tuple[str, ...] = ()
    """Command that runs after each backup, with the path of the file in `DISCOVERY_BACKUP_FILE`."""
    timeout: Seconds = 600.0
    """Time after which the command is killed."""


class Pod(Section, frozen=True, kw_only=True):
    """Settings of an agent in a pod of Kubernetes. Consul does not have this block."""

    probe_port: Annotated[int, Needs("pods")] = -1
    """Port of the readiness probe on `bind_addr`. A value of 0 or less means that the agent does not run in a pod."""
    stop_timeout: Seconds = 50.0
    """Maximum time for which a server keeps running after SIGTERM while the cluster would lose its quorum without it."""


class History(Section, frozen=True, kw_only=True):
    """History of checks, registrations and keys that this agent records. Consul does not have this block."""

    retention: Annotated[Seconds, Needs("history")] = 0.0
    """Time for which the history keeps an old state after a newer one has replaced it. 0 disables the history."""
    max_rows: int = 1_000_000
    max_bytes: int = 512 << 20
    kv_prefixes: tuple[str, ...] = ()
    """Prefixes of the keys whose values are recorded."""


class Callers(Section, frozen=True, kw_only=True):
    """Record of the lookups of services. Consul does not have this block."""

    enabled: Annotated[bool, Needs("callers")] = False


class KubernetesSync(Section, frozen=True, kw_only=True):
    """Registration of Kubernetes' Services in the catalog. Consul has a separate tool for this."""

    enabled: Annotated[bool, Needs("kubernetes_sync")] = False
    kubeconfig: str = ""
    token_file: str = ""
    node_name: str = "k8s-sync"
    default: bool = True
    """Whether a Service without the annotation `service-sync` is registered."""
    allow_namespaces: tuple[str, ...] = ("*",)
    deny_namespaces: tuple[str, ...] = ("kube-system", "kube-public")
    service_prefix: str = ""
    add_namespace_suffix: bool = True
    shared_names: tuple[str, ...] = ()
    """Patterns of service names that several sources may use together: several namespaces, or Kubernetes and other nodes.

    Any other name is used by only one of these sources.
    """
    node_port_address: str = "ExternalFirst"
    load_balancer_endpoints: bool = False


class Etcd(Section, frozen=True, kw_only=True):
    """The API of etcd on a server. Keys that etcd also has keep their names and meanings."""

    enabled: Annotated[bool, Needs("etcd")] = False
    listen_client_urls: tuple[str, ...] = ()
    advertise_client_urls: tuple[str, ...] = ()
    listen_metrics_urls: tuple[str, ...] = ()
    metrics: str = "basic"
    max_conns_per_client: int = 0
    quota_backend_bytes: int = 2 * 1024**3
    """Maximum size of etcd's data in bytes. 0 selects the default, and a negative value disables the quota."""
    auto_compaction_mode: str = "periodic"
    auto_compaction_retention: str = "1h"
    max_request_bytes: int = 1536 * 1024
    max_txn_ops: int = 128
    grpc_keepalive_min_time: Seconds = 5.0
    grpc_keepalive_interval: Seconds = 7200.0
    grpc_keepalive_timeout: Seconds = 20.0
    watch_progress_notify_interval: Seconds = 600.0
    enable_lease_checkpoint: bool = False
    lease_checkpoint_interval: Seconds = 60.0
    auth_token_ttl: Seconds = 300.0
    bcrypt_cost: int = 10
    cert_file: str = ""
    key_file: str = ""
    trusted_ca_file: str = ""
    """File with the CAs for client certificates. If it is set, clients must present a certificate."""
    client_cert_auth: bool = False
    """Whether the common name of a client certificate is the name of a user."""
    wal_dir: str = ""
    cluster_name: str = ""
    initial_cluster: tuple[str, ...] = ()
    """`NAME=URL` of each initial member."""
    has_restored_folder: bool = False
    force_new_cluster: bool = False
    election_timeout: Seconds = 0.0
    """Raft's election timeout. If it is 0, `performance.raft_multiplier` decides."""
    heartbeat_interval: Seconds = 0.0
    """Time between Raft's heartbeats. If it is 0, a tenth of the election timeout is used."""
    advertise_peer_urls: tuple[str, ...] = ()
    """Peer URLs that etcd's list of members shows; they have no other effect. The default is the address of the server port."""
    advertise_peer_port: int = 0
    """Port at which other agents reach this server, if it differs from `ports.server`. Otherwise 0."""
    exchange_gossip_keys: Annotated[bool, Needs("etcd", is_protection=True)] = False
    peer_client_cert_file: str = ""
    peer_client_key_file: str = ""
    peer_cert_allowed_cn: Annotated[tuple[str, ...], Needs("etcd", is_protection=True)] = ()
    peer_cert_allowed_hostname: Annotated[tuple[str, ...], Needs("etcd", is_protection=True)] = ()
    verify_peer_address: Annotated[bool, Needs("etcd", is_protection=True)] = False
    require_member_add: Annotated[bool, Needs("etcd", is_protection=True)] = False
    max_learners: int = 1
    strict_reconfig_check: bool = True
    enable_grpc_gateway: bool = True


class Sql(Section, frozen=True, kw_only=True):
    """Limits of the process that serves `ports.sql`."""

    statement_timeout: Seconds = 30.0
    max_memory: str = "1GiB"
    """Maximum memory of the SQL process, as a size with a unit (`sizes.parse_size`)."""
    max_connections: int = 100
    idle_timeout: Seconds = 3600.0
    idle_transaction_timeout: Seconds = 600.0


class Ranges(Section, frozen=True, kw_only=True):
    """Settings for this server's replicas of ranges, which are separate Raft groups for parts of the KV store.

    They have no effect until an operator creates a ranged prefix.
    """

    processes: int = 0
    """Maximum number of processes for ranges. 0 means the number of cores minus one, but at least 1 and at most 8."""
    zone_tag: str = "zone"
    """Key in `node_meta` whose value is the zone of a server."""
    repair_after: Seconds = 300.0
    merge_after: Seconds = 600.0
    data_dir: str = ""
    """Directory for the files of ranges. The default is the directory `ranges` in the agent's `data_dir`."""


class ConfigEntries(Section, frozen=True, kw_only=True):
    bootstrap: Annotated[tuple[dict[str, object], ...], ValueType.OBJECTS, Needs("mesh")] = ()
    """Config entries that the leader creates if they do not exist."""


class Connect(Section, frozen=True, kw_only=True):
    """CA for services, and for client agents with `auto_encrypt`."""

    enabled: Annotated[bool, Needs("mesh")] = False
    ca_provider: str = "consul"
    ca_config: dict[str, object] = {}
    """Initial settings of the CA. Later, only the HTTP API can change them."""


class Peering(Section, frozen=True, kw_only=True):
    """Cluster peering. It opens no port, and does nothing until an operator creates a peering."""

    enabled: bool = True


class AutoEncrypt(Section, frozen=True, kw_only=True):
    """Certificates that servers issue to client agents."""

    allow_tls: Annotated[bool, Needs("mesh", is_protection=True)] = False
    """Whether this server issues certificates to client agents. This enables Connect."""
    tls: Annotated[bool, Needs("mesh", is_protection=True)] = False
    """Whether this client agent requests a certificate from the servers."""
    dns_san: tuple[str, ...] = ()
    ip_san: tuple[str, ...] = ()


class FeatureTls(NamedTuple):
    """TLS settings of a feature's listeners. The feature's configuration block has keys with the same names as these fields."""

    cert_file: str
    key_file: str
    trusted_ca_file: str
    """File with the CAs for client certificates. If it is set, clients must present a certificate."""
    alpn_protocols: tuple[str, ...] = ()


class Derived(msgspec.Struct, frozen=True, kw_only=True):
    """Options of the core that have no configuration key.

    A feature computes them from its own keys, in its function `complete` (see `features.py`).
    """

    election_timeout: Seconds = 0.0
    """Raft's election timeout. If it is 0, `performance.raft_multiplier` decides."""
    heartbeat_interval: Seconds = 0.0
    """Time between Raft's heartbeats. If it is 0, Raft uses its default fraction of the election timeout."""
    name_reclaim_time: Seconds = 0.0
    """Time after a member's failure until a node with a different ID may take its name. 0 selects gossip's default."""
    advertise_server_port: int = 0
    """Port at which other agents reach this server, if it differs from `ports.server`. Otherwise 0."""
    initial_members: dict[str, str] = {}
    """`host:port` of each initial server by name. If this is set, a majority of these servers may create the cluster."""
    requires_address_proofs: bool = False
    """Whether a new address of a known server is accepted only if that server has signed the address."""
    verifies_server_address: bool = False
    """Whether the certificate of a server must name the address at which it was called."""
    client_cert_file: str = ""
    client_key_file: str = ""
    allowed_common_names: tuple[str, ...] = ()
    allowed_hosts: tuple[str, ...] = ()
    """Hosts that a peer's certificate may name.

    This field and the three above it apply to the server port and to connections to servers (`transport.tls.TlsOptions`).
    """
    exchanges_gossip_keys: bool = False
    """Whether a server without a configured gossip key starts its LAN pool with a random key.

    The feature that sets this option then exchanges keys with the other servers.
    """
    allows_any_node_name: bool = False
    """Whether to omit the warning about a node name that is invalid in DNS. This applies only while the DNS port is disabled."""
    lan_tags: dict[str, str] = {}
    """Further gossip tags of a server in the LAN pool."""
    tls: dict[str, FeatureTls] = {}
    """TLS settings of features. The key is the name of the feature's configuration block.

    A reload reads these certificate files again, together with the agent's own.
    """


class Options(Section, frozen=True, kw_only=True):
    """All options, with resolved templates and computed defaults (see `load`)."""

    dev_mode: bool = False
    """Single server without persistence (`-dev`). This is a flag, not a key."""
    derived: Derived = Derived()

    datacenter: str = "dc1"
    primary_datacenter: str = ""
    """Name of the primary datacenter. The default is `datacenter`."""
    default_intention_policy: Annotated[str, Needs("mesh", is_protection=True)] = ""
    """Policy for connections that no intention matches. If it is empty, `acl.default_policy` decides."""
    data_dir: str = ""
    node_name: str = ""
    node_id: str = ""
    """ID of this node. If it is empty, the agent uses the ID stored in `data_dir`, or creates one."""
    disable_host_node_id: bool = True
    node_meta: dict[str, str] = {}
    locality: NodeLocality = NodeLocality()
    server: bool = False
    bootstrap: bool = False
    bootstrap_expect: int = 0
    """Number of servers to wait for before the cluster is created. It is 1 if `bootstrap` is set, and 0 on a read replica."""
    read_replica: bool = False
    """Whether this server has no vote and takes no part in creating the cluster. A migration sets it for a learner of etcd."""
    pid_file: str = ""
    auto_reload_config: bool = False
    enable_debug: Annotated[bool, Needs("diagnostics")] = False

    bind_addr: Address = "0.0.0.0"
    advertise_addr: Address = ""
    """Address at which other agents reach this one. After loading, it is never empty."""
    advertise_addr_ipv4: Address = ""
    advertise_addr_ipv6: Address = ""
    advertise_addr_wan: Address = ""
    """Address at which servers of other datacenters reach this one. The default is `advertise_addr`."""
    advertise_addr_wan_ipv4: Address = ""
    advertise_addr_wan_ipv6: Address = ""
    serf_lan: Address = ""
    """Listen address of LAN gossip. Both `serf_lan` and `serf_wan` default to `bind_addr`."""
    serf_wan: Address = ""
    serf_lan_allowed_cidrs: tuple[str, ...] = ()
    """Networks from which LAN gossip is accepted. If the list is empty, all networks are accepted."""
    serf_wan_allowed_cidrs: tuple[str, ...] = ()
    client_addr: Addresses = ("127.0.0.1",)
    addresses: ListenAddresses = ListenAddresses()
    unix_sockets: UnixSockets = UnixSockets()
    ports: Ports = Ports()
    tagged_addresses: dict[str, str] = {}
    """Addresses of this node by tag. Loading adds the advertised addresses under the tags `lan`, `wan`, `lan_ipv4` and so on."""
    translate_wan_addrs: bool = False

    retry_join: Hosts = ()
    retry_interval: Seconds = 30.0
    retry_max: int = 0
    """Maximum number of failed attempts of `retry_join`. 0 means no limit."""
    start_join: Hosts = ()
    retry_join_wan: Hosts = ()
    retry_interval_wan: Seconds = 30.0
    retry_max_wan: int = 0
    start_join_wan: Hosts = ()
    rejoin_after_leave: bool = False
    leave_on_terminate: bool = False
    """Whether the agent leaves the cluster on SIGTERM. The default is true on client agents."""
    skip_leave_on_interrupt: bool = False
    """Whether the agent stops on SIGINT without leaving the cluster. The default is true on servers."""
    reconnect_timeout: Seconds = 72 * 3600.0
    reconnect_timeout_wan: Seconds = 72 * 3600.0
    advertise_reconnect_timeout: Seconds = 0.0
    """Time after which other agents forget this client agent if it has failed. If it is 0, their `reconnect_timeout` applies."""

    encrypt: Secret = ""
    """Gossip key of 16, 24 or 32 bytes in base64."""
    encrypt_verify_incoming: bool = True
    encrypt_verify_outgoing: bool = True
    disable_keyring_file: bool = False
    gossip_lan: GossipLan = GossipLan()
    gossip_wan: GossipWan = GossipWan()

    tls: Tls = Tls()
    """TLS settings in use. The top-level keys below, such as `ca_file`, only provide their defaults."""
    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    verify_incoming: bool = False
    verify_incoming_rpc: bool = False
    verify_incoming_https: bool = False
    verify_outgoing: bool = False
    verify_server_hostname: bool = False
    verify_raft_hostname: bool = True
    """Whether Raft connections need a certificate for `server.<datacenter>.<domain>` if `verify_incoming` is set.

    Consul does not have this option.
    """
    server_name: str = ""
    tls_min_version: str = "tls12"
    tls_cipher_suites: str = ""

    performance: Performance = Performance()
    raft_protocol: int = 3
    raft_snapshot_threshold: int = 16384
    raft_snapshot_interval: Seconds = 30.0
    raft_trailing_logs: int = 10000
    autopilot: Autopilot = Autopilot()
    session_ttl_min: Seconds = 10.0
    default_query_time: Seconds = 300.0
    max_query_time: Seconds = 600.0
    discovery_max_stale: Seconds = 0.0
    use_streaming_backend: bool = True

    domain: str = "consul."
    alt_domain: str = ""
    recursors: Hosts = ()
    dns_config: DnsConfig = DnsConfig()

    http_config: HttpConfig = HttpConfig()
    limits: Limits = Limits()
    disable_http_unprintable_char_filter: bool = False
    ui: Annotated[bool, Needs("ui")] = False
    ui_dir: Annotated[str, Needs("ui")] = ""
    ui_content_path: str = "/ui/"
    ui_config: UiConfig = UiConfig()

    log_level: str = "INFO"
    log_sublevels: dict[str, str] = {}
    """Levels that replace `log_level` for subsystems such as `agent.http`."""
    log_json: bool = False
    log_file: str = ""
    log_rotate_bytes: int = 0
    log_rotate_duration: Seconds = 24 * 3600.0
    log_rotate_max_files: int = 0
    enable_syslog: bool = False
    syslog_facility: str = "LOCAL0"
    telemetry: Telemetry = Telemetry()
    audit: Audit = Audit()
    backup: Backup = Backup()
    history: History = History()
    callers: Callers = Callers()
    pod: Pod = Pod()
    kubernetes_sync: KubernetesSync = KubernetesSync()

    acl: Acl = Acl()
    auto_encrypt: AutoEncrypt = AutoEncrypt()
    config_entries: ConfigEntries = ConfigEntries()
    connect: Connect = Connect()
    peering: Peering = Peering()
    etcd: Etcd = Etcd()
    sql: Sql = Sql()
    ranges: Ranges = Ranges()

    services: Annotated[Definitions, ValueType.SERVICES] = ()
    checks: Annotated[Definitions, ValueType.CHECKS] = ()
    watches: Annotated[tuple[dict[str, object], ...], ValueType.OBJECTS, Needs("watches")] = ()
    enable_script_checks: bool = False
    enable_local_script_checks: bool = False
    enable_central_service_config: bool = True
    enable_external_checks: Annotated[bool, Needs("external_checks")] = False
    """Whether this agent may run the checks of nodes without an agent."""
    external_checks_allow_local: tuple[str, ...] = ()
    check_update_interval: Seconds = 300.0
    check_output_max_size: int = 4096
    discard_check_output: bool = False
    enable_agent_tls_for_checks: bool = False
    """Whether checks use the agent's CA certificates and client certificate."""
    disable_coordinates: bool = False

    def has_open_http(self) -> bool:
        """Return whether the HTTP API has a TCP listener that needs no client certificate."""
        listeners = self.addresses.http if self.ports.http > 0 else ()
        if self.ports.https > 0 and not self.tls.https.verify_incoming:
            listeners += self.addresses.https
        return not all(each.startswith("unix://") for each in listeners)
