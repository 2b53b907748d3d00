# Description of each configuration key that has an effect, by topic. scripts/docs adds types and defaults from the schema.
# If the agent computes the default, end the text with "Defaults to ...". Links are relative to docs/reference/.

Node:
  datacenter: Name of the datacenter that the agent belongs to.
  primary_datacenter: Datacenter that owns ACL policies, roles, global tokens, intentions, config entries and the mesh root CA. Defaults to `datacenter`.
  data_dir: Directory where the agent stores its state. Required, except with `-dev`.
  node_name: Node name, which must be unique within the datacenter. Defaults to the hostname.
  node_id: UUID of the node. Defaults to the ID saved in `data_dir`, or a new one.
  disable_host_node_id: Generates a random node ID instead of deriving it from the machine.
  node_meta: Key-value metadata for the node. Queries can filter on it.
  locality.region: Region to record for the node in the catalog.
  locality.zone: Availability zone of the node. A client prefers it in lookups of services that set `prefer_zone`.
  pid_file: File that the agent writes its PID to.
  auto_reload_config: Reloads the configuration automatically when its files change.

Addresses and ports:
  bind_addr: Address to listen on for traffic from other agents.
  advertise_addr: Address that other agents use to reach this one. Defaults to `bind_addr`, or the machine's only private address.
  advertise_addr_ipv4: IPv4 address to publish as the node's `lan_ipv4` tagged address.
  advertise_addr_ipv6: IPv6 address to publish as the node's `lan_ipv6` tagged address.
  advertise_addr_wan: Address that other datacenters use to reach this agent. Defaults to `advertise_addr`.
  advertise_addr_wan_ipv4: IPv4 address to publish as the node's `wan_ipv4` tagged address.
  advertise_addr_wan_ipv6: IPv6 address to publish as the node's `wan_ipv6` tagged address.
  tagged_addresses: Additional named addresses to publish for the node. The `advertise_addr*` keys take precedence.
  translate_wan_addrs: Returns WAN addresses in HTTP and DNS results for [other datacenters](../operations/federation.md).
  serf_lan: Listen address for gossip within the datacenter. Defaults to `bind_addr`.
  serf_wan: Listen address for gossip between datacenters. Defaults to `bind_addr`.
  client_addr: Listen addresses for DNS, HTTP, HTTPS and gRPC.
  addresses.dns: Listen addresses for DNS. Defaults to `client_addr`.
  addresses.http: Listen addresses for HTTP, or `unix://PATH`. Defaults to `client_addr`.
  addresses.https: Listen addresses for HTTPS, or `unix://PATH`. Defaults to `client_addr`.
  addresses.grpc: Listen addresses for gRPC, or `unix://PATH`. Defaults to `client_addr`.
  addresses.grpc_tls: Listen addresses for gRPC over TLS, or `unix://PATH`. Defaults to `client_addr`.
  addresses.sql: Listen addresses for SQL. Defaults to `client_addr`.
  unix_sockets.user: Owner of Unix socket files, as a name or UID. Defaults to the agent's user.
  unix_sockets.group: Group of Unix socket files, as a name or GID. Defaults to the agent's group.
  unix_sockets.mode: Permissions of Unix socket files in octal, such as `"770"`. Defaults to what the umask allows.
  ports.dns: DNS port (UDP and TCP). Set to -1 to disable.
  ports.http: HTTP API port. Set to -1 to disable.
  ports.https: HTTPS API port. Set to -1 to disable.
  ports.grpc: Plaintext gRPC port, used by Envoy and for health checks. `-dev` sets it to 8502. Set to -1 to disable.
  ports.grpc_tls: Port for gRPC over TLS. Set to -1 to disable.
  ports.sql: Port for SQL clients (PostgreSQL protocol), such as 8432. Requires the `sql` extra. Set to -1 to disable.
  ports.serf_lan: Port for gossip within the datacenter (UDP and TCP).
  ports.serf_wan: Port for gossip between the servers of all datacenters. Set to -1 to disable.
  ports.server: Server port for Raft and for RPC requests from other agents.
  ports.sidecar_min_port: Lowest port that the agent assigns to a sidecar proxy.
  ports.sidecar_max_port: Highest port that the agent assigns to a sidecar proxy.
  ports.expose_min_port: Lowest port that a sidecar uses to expose a health check.
  ports.expose_max_port: Highest port that a sidecar uses to expose a health check.

Joining and leaving:
  retry_join: Addresses of agents to join, or [cloud auto-join](../operations/agents.md) queries. The agent retries them whenever it loses contact with its servers.
  retry_interval: Maximum delay between `retry_join` attempts.
  retry_max: Number of failed retries after which an agent that has never reached its servers exits. 0 retries forever.
  start_join: Addresses of agents to join at startup. Startup fails if none of them responds.
  retry_join_wan: Addresses of servers in other datacenters to join. The server retries them whenever it doesn't know of any other datacenter.
  retry_interval_wan: Maximum delay between `retry_join_wan` attempts.
  retry_max_wan: Number of failed `retry_join_wan` retries after which the server exits. 0 retries forever.
  start_join_wan: Addresses of servers in other datacenters to join at startup. Startup fails if none of them responds.
  rejoin_after_leave: Rejoins the previous cluster at startup, even if the agent left it gracefully.
  leave_on_terminate: Leaves the cluster gracefully on SIGTERM. Defaults to `true` on clients, `false` on servers.
  skip_leave_on_interrupt: Stays in the cluster when stopped with Ctrl-C. Defaults to `true` on servers, `false` on clients.
  reconnect_timeout: How long a failed member stays in the member list before it is removed.
  reconnect_timeout_wan: How long a failed server stays in the WAN pool before it is removed.
  advertise_reconnect_timeout: How long other agents wait before they remove this client after it fails. If 0, they use their own `reconnect_timeout`.

Gossip:
  encrypt: Gossip encryption key, as generated by `discovery keygen`. An existing keyring in `data_dir` takes precedence.
  encrypt_verify_incoming: Rejects unencrypted gossip when a key is configured.
  encrypt_verify_outgoing: Encrypts outgoing gossip when a key is configured.
  disable_keyring_file: Keeps gossip keys in memory only, so keyring changes are lost on restart.
  serf_lan_allowed_cidrs: Networks that may send LAN gossip. Defaults to all.
  serf_wan_allowed_cidrs: Networks that may send WAN gossip. Defaults to all.
  disable_coordinates: Stops publishing the agent's network coordinates, which `?near` and `discovery rtt` rely on.
  gossip_lan.gossip_interval: Interval between rounds of LAN gossip.
  gossip_lan.gossip_nodes: Number of LAN members contacted in each round.
  gossip_lan.probe_interval: Interval between failure detection probes in the LAN pool.
  gossip_lan.probe_timeout: How long to wait for a LAN member to respond to a probe.
  gossip_lan.suspicion_mult: Multiplier for how long a LAN member stays suspect before it is declared failed.
  gossip_lan.retransmit_mult: Multiplier for the number of times a LAN message is retransmitted.
  gossip_wan.gossip_interval: Interval between rounds of WAN gossip.
  gossip_wan.gossip_nodes: Number of WAN members contacted in each round.
  gossip_wan.probe_interval: Interval between failure detection probes in the WAN pool.
  gossip_wan.probe_timeout: How long to wait for a WAN member to respond to a probe.
  gossip_wan.suspicion_mult: Multiplier for how long a WAN member stays suspect before it is declared failed.
  gossip_wan.retransmit_mult: Multiplier for the number of times a WAN message is retransmitted.

Servers and Raft:
  server: Runs the agent as a server.
  bootstrap: Allows this server to form a new cluster on its own. Never set it on more than one server.
  bootstrap_expect: Number of servers that must join before a new cluster elects its first leader.
  read_replica: Makes this server a [read replica](../operations/capacity-planning.md), which holds all data but never votes.
  performance.raft_multiplier: Scales the Raft timeouts, from 1 to 10. At 1, a failed leader is detected in about a second.
  performance.leave_drain_time: How long a server keeps serving requests while it leaves the cluster.
  performance.rpc_hold_timeout: How long a request waits for a leader before it fails.
  raft_snapshot_threshold: Minimum number of new log entries that triggers a snapshot. Above 128 MiB of data, the log must also have grown by about the size of the data. Large entries trigger a snapshot sooner. If set to 1, every change triggers one.
  raft_snapshot_interval: How often the server checks whether a snapshot is due.
  raft_trailing_logs: Number of log entries kept after a snapshot so that slow followers can catch up. They are capped at 64 MiB or the snapshot size, whichever is larger, and at a quarter of the free disk space.
  session_ttl_min: Minimum TTL allowed for a session.
  config_entries.bootstrap: List of [config entries](../mesh/config-entries.md) that the leader creates if they don't exist.

Initial autopilot settings:
  autopilot.cleanup_dead_servers: Removes failed servers automatically. Has no effect while any server serves the etcd API.
  autopilot.last_contact_threshold: Maximum time a server can go without leader contact and still count as healthy.
  autopilot.max_trailing_logs: Maximum number of log entries a server can lag behind and still count as healthy.
  autopilot.min_quorum: Minimum number of voters to keep when removing failed servers. Defaults to `bootstrap_expect`, or 0 with redundancy zones or fewer than 3 servers.
  autopilot.server_stabilization_time: How long a new server must be healthy before it becomes a voter.
  autopilot.redundancy_zone_tag: Key in `node_meta` that holds a server's redundancy zone.

Backups:
  backup.directory: Directory where this server saves [scheduled backups](../operations/backups.md). Setting it enables them.
  backup.interval: Interval between backups.
  backup.retain: Number of backups to keep. 0 keeps all of them.
  backup.args: Command to run after each backup, for example to upload it. `DISCOVERY_BACKUP_FILE` holds the path to the backup.
  backup.timeout: How long the `backup.args` command may run before it is killed.

Services and checks:
  services: Services to register on this node. See [Service and check fields](service-definition.md).
  checks: Health checks to register on this node. See [Service and check fields](service-definition.md).
  watches: Commands or HTTP requests to [run when data changes](../guides/watches.md).
  enable_script_checks: Allows script checks, including those registered through the HTTP API. Without ACLs, this lets anyone who can reach the API run commands.
  enable_local_script_checks: Allows script checks from configuration files only.
  enable_central_service_config: Merges `proxy-defaults` and `service-defaults` config entries into proxy registrations.
  enable_external_checks: Allows this agent to run the health checks of [external services](../guides/external-services.md).
  external_checks_allow_local: Networks (CIDR) that external checks may reach even though they are local to the agent.
  check_update_interval: Approximate delay before new check output is synced to the catalog when the status hasn't changed.
  check_output_max_size: Maximum size of a check's output, in bytes. Longer output is truncated.
  discard_check_output: Discards check output, which reduces writes to the servers.
  enable_agent_tls_for_checks: Makes checks use the agent's CA and certificate, including a certificate from `auto_encrypt`.

DNS:
  domain: DNS domain that the agent serves.
  alt_domain: Additional domain that serves the same names.
  recursors: Upstream DNS servers that receive queries for all other domains.
  dns_config.allow_stale: Allows any server to answer lookups, not just the leader.
  dns_config.max_stale: Maximum staleness of a follower's data. If it is exceeded, the lookup is retried on the leader.
  dns_config.node_ttl: TTL of node records.
  dns_config.service_ttl: TTL of service records, by service name. A trailing `*` matches a prefix.
  dns_config.enable_truncate: Sets the TC flag on UDP responses that omit records, so that clients retry over TCP.
  dns_config.only_passing: Omits instances in the warning state as well as critical ones.
  dns_config.disable_compression: Disables name compression in responses.
  dns_config.udp_answer_limit: Maximum number of records in a UDP response to a client without EDNS. Values above 8 are treated as 8.
  dns_config.udp_size_limit: Maximum size of a UDP response to a public address, in bytes.
  dns_config.udp_size_limit_private: Maximum size of a UDP response to a loopback or private address, in bytes.
  dns_config.a_record_limit: Maximum number of A and AAAA records in a response. 0 means no limit.
  dns_config.recursor_timeout: How long to wait for a recursor to respond.
  dns_config.recursor_strategy: Order in which to try the recursors, `sequential` or `random`.
  dns_config.enable_additional_node_meta_txt: Adds node metadata to responses as additional TXT records.
  dns_config.use_cache: Caches lookup results on the agent, and serves them during an [outage](../concepts/consistency-and-outages.md).
  dns_config.cache_max_age: Maximum age of a prepared query result that `use_cache` serves during an outage. 0 means three days.
  dns_config.serve_stale_for: Maximum age of a cached response that is served during an outage. 0 disables stale responses.
  dns_config.serve_stale_ttl: TTL of the records in a stale response.
  dns_config.reuse_port: Allows multiple agents on the same machine to share the DNS port, to use more CPU cores.
  dns_config.soa.refresh: Refresh interval in the SOA record, in seconds.
  dns_config.soa.retry: Retry interval in the SOA record, in seconds.
  dns_config.soa.expire: Expiry time in the SOA record, in seconds.
  dns_config.soa.min_ttl: How long resolvers may cache a negative response, in seconds.

HTTP API and web UI:
  http_config.block_endpoints: Path prefixes to block with status 403.
  http_config.response_headers: Headers to add to every response, such as CORS headers.
  http_config.allow_write_http_from: Networks (CIDR) that may send write requests. Defaults to all.
  http_config.allowed_origins: Web origins that may write from a browser, and read an agent that needs no token.
  http_config.use_cache: Serves requests with `?cached` from the agent's cache.
  ui: Enables the [web UI](../guides/web-ui.md). `-dev` enables it too.
  ui_content_path: URL path of the web UI.
  ui_dir: Directory of static files to serve instead of the built-in web UI.
  ui_config.dashboard_url_templates: Dashboard links for the web UI. Each service's page links to the URL template under the `service` key.
  disable_http_unprintable_char_filter: Allows control characters in new KV keys, and NUL characters in new names.
  default_query_time: How long a blocking query waits if it has no `?wait` parameter.
  max_query_time: Maximum time a blocking query can wait.
  use_streaming_backend: Makes a client subscribe to watched services and answer blocking queries from its local copy.
  discovery_max_stale: Maximum staleness allowed when followers serve catalog and health reads that don't set `?stale`. If 0, these reads go to the leader.

Rate limits and resource limits:
  limits.max_memory: Memory limit for the agent, such as `2GiB`. [Open requests](limits.md#too-many-requests-in-flight) may use a quarter of it. At 70% of the limit, a server [limits further growth](../operations/capacity-planning.md). Defaults to the cgroup limit, or the machine's memory.
  limits.http_max_conns_per_client: Maximum number of HTTP connections from one IP address, not counting those that carry blocking queries.
  limits.grpc_max_conns_per_client: Maximum number of gRPC connections from one IP address, capped at half of the port's total.
  limits.xds_max_streams: Maximum number of agentless proxies that this server configures. Additional proxies are sent to another server.
  limits.https_handshake_timeout: How long an HTTPS client has to complete the TLS handshake.
  limits.rpc_handshake_timeout: How long a new connection to the server port has to complete its handshake.
  limits.rpc_max_conns_per_client: Maximum number of connections to the server port from one IP address. 0 means no limit.
  limits.rpc_rate: Maximum requests per second from a client agent to the servers. -1 means no limit.
  limits.rpc_max_burst: Number of requests allowed in a burst above `limits.rpc_rate`.
  limits.request_limits.mode: How the read and write rates are applied. One of `disabled`, `permissive` (log only) or `enforcing`.
  limits.request_limits.read_rate: Maximum reads per second on this server. -1 means no limit.
  limits.request_limits.write_rate: Maximum writes per second on this server. -1 means no limit.
  limits.client_request_rate: Maximum requests per second from one IP address. Excess requests are delayed. -1 means no limit.
  limits.kv_max_value_size: Maximum size of a KV value, in bytes.
  limits.txn_max_req_len: Maximum size of a transaction request, in bytes.

ACLs and audit log:
  acl.enabled: Enables [ACLs](../operations/acls.md).
  acl.mode: Whether unauthorized requests are denied (`enforce`) or allowed and recorded (`report`).
  acl.default_policy: Whether to `allow` or `deny` a request that matches no rule. Also the default for intentions, even with ACLs disabled.
  acl.down_policy: What to do when a token can't be verified because the servers or the primary datacenter are unreachable. One of `allow`, `deny`, `extend-cache` or `async-cache`.
  acl.token_ttl: How long the agent caches a token's permissions. The shortest of the token, policy and role TTLs applies.
  acl.policy_ttl: How long the agent caches policies. They are cached with their tokens, so this also caps `acl.token_ttl`.
  acl.role_ttl: How long the agent caches roles. They are cached with their tokens, so this also caps `acl.token_ttl`.
  acl.enable_key_list_policy: Requires the `list` permission to list KV keys.
  acl.enable_token_persistence: Saves tokens set with `discovery acl set-agent-token` in `data_dir`, so that they survive a restart. If the configured token changes later, it wins.
  acl.enable_token_replication: Replicates global tokens to this secondary datacenter.
  acl.tokens.default: Token used for requests that don't provide one.
  acl.tokens.agent: Token for the agent's internal operations, such as registering its node. Defaults to `acl.tokens.default`.
  acl.tokens.agent_master: Recovery token that lets you manage this agent even when no server is reachable.
  acl.tokens.master: Secret of the initial management token. The leader creates this token unless it has been revoked.
  acl.tokens.replication: Token that a secondary datacenter uses to replicate from the primary.
  acl.tokens.config_file_service_registration: Token used to register services and checks from configuration files that don't specify their own.
  acl.tokens.history: Token that a client uses to record history. Servers don't need one. Defaults to `acl.tokens.agent`.
  acl.tokens.dns: Token used for DNS lookups. Defaults to `acl.tokens.default`.
  acl.initial_tokens.agent: Secret of an agent token that the leader creates in a new cluster, for use in `acl.tokens.agent`.
  acl.initial_tokens.dns: Secret of a DNS token that the leader creates in a new cluster, for use in `acl.tokens.dns`.
  acl.initial_tokens.metrics: Secret of a Prometheus token that the leader creates in a new cluster.
  audit.enabled: Records every HTTP request in an audit log.
  audit.sink: Named audit log files, with their rotation settings.

TLS:
  ca_file: PEM file containing the trusted CA certificates.
  ca_path: Directory of PEM files containing trusted CA certificates, including its subdirectories. Used only if `ca_file` is not set.
  cert_file: PEM file containing the agent's [TLS certificate](../operations/tls.md).
  key_file: PEM file containing the private key for `cert_file`.
  verify_incoming: Requires client certificates (mTLS) on the server port and for HTTPS.
  verify_incoming_rpc: Requires client certificates on the server port only.
  verify_incoming_https: Requires client certificates for HTTPS only.
  verify_outgoing: Requires TLS and a trusted certificate when connecting to servers.
  verify_server_hostname: Requires servers to present a certificate for `server.DATACENTER.DOMAIN`. Implies `verify_outgoing`.
  verify_raft_hostname: With `verify_incoming`, accepts Raft connections only from peers with a server certificate.
  tls_min_version: Minimum TLS version. Versions before 1.2 are always rejected.
  tls_cipher_suites: Comma-separated cipher suites for TLS 1.2. Defaults to a built-in list.
  tls.internal_rpc.ca_file: File containing the trusted CA certificates for the server port. Defaults to `ca_file`.
  tls.internal_rpc.ca_path: Directory of trusted CA certificates for the server port. Defaults to `ca_path`.
  tls.internal_rpc.cert_file: Certificate for the server port. Defaults to `cert_file`.
  tls.internal_rpc.key_file: Private key for the server port. Defaults to `key_file`.
  tls.internal_rpc.verify_incoming: Requires client certificates for the server port. Defaults to `verify_incoming`.
  tls.internal_rpc.tls_min_version: Minimum TLS version for the server port. Defaults to `tls_min_version`.
  tls.internal_rpc.tls_cipher_suites: Cipher suites for the server port. Defaults to `tls_cipher_suites`.
  tls.internal_rpc.verify_outgoing: Requires TLS when connecting to servers. Defaults to `verify_outgoing`.
  tls.internal_rpc.verify_server_hostname: Verifies the name in each server's certificate. Defaults to `verify_server_hostname`.
  tls.https.ca_file: File containing the trusted CA certificates for HTTPS. Defaults to `ca_file`.
  tls.https.ca_path: Directory of trusted CA certificates for HTTPS. Defaults to `ca_path`.
  tls.https.cert_file: Certificate for HTTPS. Defaults to `cert_file`.
  tls.https.key_file: Private key for HTTPS. Defaults to `key_file`.
  tls.https.verify_incoming: Requires client certificates for HTTPS. Defaults to `verify_incoming`.
  tls.https.tls_min_version: Minimum TLS version for HTTPS. Defaults to `tls_min_version`.
  tls.https.tls_cipher_suites: Cipher suites for HTTPS. Defaults to `tls_cipher_suites`.
  tls.grpc.ca_file: File containing the trusted CA certificates for gRPC. Defaults to `ca_file`.
  tls.grpc.ca_path: Directory of trusted CA certificates for gRPC. Defaults to `ca_path`.
  tls.grpc.cert_file: Certificate for gRPC. Defaults to `cert_file`.
  tls.grpc.key_file: Private key for gRPC. Defaults to `key_file`.
  tls.grpc.verify_incoming: Requires client certificates for gRPC. Defaults to `tls.defaults.verify_incoming`.
  tls.grpc.tls_min_version: Minimum TLS version for gRPC. Defaults to `tls_min_version`.
  tls.grpc.tls_cipher_suites: Cipher suites for gRPC. Defaults to `tls_cipher_suites`.
  tls.grpc.use_auto_cert: Uses the `auto_encrypt` certificate for gRPC if no `cert_file` is set.
  tls.sql.ca_file: File containing the trusted CA certificates for the SQL port. Defaults to `ca_file`.
  tls.sql.ca_path: Directory of trusted CA certificates for the SQL port. Defaults to `ca_path`.
  tls.sql.cert_file: Certificate for the SQL port. Defaults to `cert_file`, or the `auto_encrypt` certificate.
  tls.sql.key_file: Private key for the SQL port. Defaults to `key_file`.
  tls.sql.verify_incoming: Requires client certificates for the SQL port. Defaults to `verify_incoming`.
  tls.sql.tls_min_version: Minimum TLS version for the SQL port. Defaults to `tls_min_version`.
  tls.sql.tls_cipher_suites: Cipher suites for the SQL port. Defaults to `tls_cipher_suites`.
  auto_encrypt.allow_tls: Allows this server to issue certificates to clients. Implies `connect.enabled`.
  auto_encrypt.tls: Makes this client request its certificate from the servers.
  auto_encrypt.dns_san: Additional DNS names to include in the requested certificate.
  auto_encrypt.ip_san: Additional IP addresses to include in the requested certificate.

Logging:
  log_level: Minimum level to log, one of `TRACE`, `DEBUG`, `INFO`, `WARN` or `ERROR`. Child processes never log below `INFO`.
  log_sublevels: Overrides `log_level` for individual subsystems, such as `agent.http`.
  log_json: Writes every line of the log, stdout and stderr as a JSON object.
  log_file: Also writes the log to this file. With a trailing `/`, writes `consul.log` in that directory. Rotation renames `agent.log` to `agent-<time>.log`.
  log_rotate_bytes: Rotates the log file when it reaches this size in bytes. 0 means no limit.
  log_rotate_duration: Rotates the log file at this interval.
  log_rotate_max_files: Number of rotated log files to keep. 0 keeps all of them, and -1 keeps none.
  enable_syslog: Also sends the log to syslog, with the tag `consul`.
  syslog_facility: Syslog facility to log to.
  enable_debug: Enables the profiling endpoints at `/debug/pprof/`.

Telemetry:
  telemetry.metrics_prefix: Prefix for [metric names](metrics.md).
  telemetry.disable_hostname: Omits the hostname from gauge names.
  telemetry.prometheus_retention_time: Enables Prometheus metrics when set to any duration above 0.
  telemetry.filter_default: Reports metrics that match no `prefix_filter` rule.
  telemetry.prefix_filter: Rules that allow (`+prefix`) or block (`-prefix`) metrics. The longest match wins.
  telemetry.statsd_address: Host and port of a StatsD server to send metrics to (UDP).
  telemetry.statsite_address: Host and port of a statsite server to send metrics to (TCP).
  telemetry.dogstatsd_addr: Address of a DogStatsD server, such as the Datadog agent, to send metrics to.
  telemetry.dogstatsd_tags: Tags (`name:value`) to add to all DogStatsD metrics.

History and callers:
  history.retention: How long this agent keeps [history](../guides/history.md), such as `"30d"`. 0 disables it. `-dev` sets it to one day.
  history.max_rows: Maximum number of history rows. The oldest rows are deleted first.
  history.max_bytes: Maximum size of `history.db`, at least 16 MiB. `-dev` uses 64 MiB of memory instead.
  history.kv_prefixes: KV prefixes whose values are recorded, such as `["config/"]`.
  callers.enabled: Counts and reports [service lookups](../guides/callers.md) on this agent. A server with this setting also collects the reports of all agents.

Service mesh and peering:
  connect.enabled: Enables the service mesh and its CA on the servers. Defaults to `true`.
  connect.ca_provider: Mesh CA provider, either `consul` (built in) or `vault` (requires the `vault` extra).
  connect.ca_config: Initial settings for the mesh CA. Once the CA exists, change them through the API instead.
  default_intention_policy: Whether to `allow` or `deny` connections that match no intention. Set it on all agents. Defaults to `acl.default_policy`.
  peering.enabled: Enables [cluster peering](../operations/peering.md). To accept a peering, servers also need `ports.grpc_tls`.

Kubernetes:
  pod.probe_port: Port on `bind_addr` that serves an HTTP readiness probe for [Kubernetes](../kubernetes/helm.md). Setting it enables the `pod` block.
  pod.stop_timeout: Maximum time a server keeps running after SIGTERM while the quorum depends on it.
  kubernetes_sync.enabled: Makes this agent [sync Kubernetes Services](../kubernetes/service-sync.md) to the catalog.
  kubernetes_sync.kubeconfig: Path to the kubeconfig file. Defaults to the files that `kubectl` uses, then the pod's service account.
  kubernetes_sync.token_file: File containing the ACL token used to write to the catalog. Defaults to `acl.tokens.agent`.
  kubernetes_sync.node_name: Catalog node that holds the synced instances. Use a different one for each Kubernetes cluster.
  kubernetes_sync.default: Syncs Services that have no `consul.hashicorp.com/service-sync` annotation.
  kubernetes_sync.allow_namespaces: Namespaces whose Services may be synced. `*` is a wildcard.
  kubernetes_sync.deny_namespaces: Namespaces to exclude from `allow_namespaces`.
  kubernetes_sync.service_prefix: Prefix for service names that aren't set by an annotation.
  kubernetes_sync.add_namespace_suffix: Appends `-NAMESPACE` to service names that aren't set by an annotation.
  kubernetes_sync.shared_names: Service names that several namespaces and other nodes may share. `*` is a wildcard.
  kubernetes_sync.node_port_address: Address to register for a NodePort Service. One of `ExternalFirst`, `ExternalOnly`, `InternalOnly` or `Pod`.
  kubernetes_sync.load_balancer_endpoints: Registers the pod addresses of a LoadBalancer Service instead of the load balancer's address.

etcd API:
  etcd.enabled: Serves the [etcd v3 API](../etcd/overview.md) on this server.
  etcd.listen_client_urls: URLs to listen on for etcd clients. Defaults to port 2379 on `client_addr`, with TLS if `etcd.cert_file` is set.
  etcd.advertise_client_urls: Client URLs to publish in the member list. Defaults to the listen URLs, with `advertise_addr` in place of `0.0.0.0`.
  etcd.listen_metrics_urls: Additional URLs that serve only the health and metrics endpoints.
  etcd.metrics: Level of detail for metrics, `basic` or `extensive`. `extensive` adds call durations.
  etcd.max_conns_per_client: Maximum number of connections from one IP address. 0 means half of the port's total.
  etcd.quota_backend_bytes: Storage quota for keys, values and history. Writes are rejected once it is exceeded. -1 means no limit.
  etcd.auto_compaction_mode: Whether the retention is a time (`periodic`) or a number of revisions (`revision`).
  etcd.auto_compaction_retention: How much history to keep, as a duration or a number of hours or revisions. `"0"` keeps everything.
  etcd.max_request_bytes: Maximum size of a write request, up to 32 MiB.
  etcd.max_txn_ops: Maximum number of operations in a transaction.
  etcd.grpc_keepalive_min_time: Minimum interval allowed between a client's keepalive pings.
  etcd.grpc_keepalive_interval: Idle time after which the server pings a client. `"0s"` disables pings.
  etcd.grpc_keepalive_timeout: How long to wait for a client to respond to a ping.
  etcd.watch_progress_notify_interval: Interval between progress notifications on idle watches that request them.
  etcd.enable_lease_checkpoint: Persists each lease's remaining TTL, so that a new leader doesn't reset it to the full TTL.
  etcd.lease_checkpoint_interval: Interval between lease checkpoints. A lease gains at most this much time when the leader changes.
  etcd.auth_token_ttl: How long an unused authentication token stays valid.
  etcd.bcrypt_cost: Cost factor for new password hashes, from 4 to 31. Each step doubles the login time.
  etcd.cert_file: Certificate for the `https` client URLs.
  etcd.key_file: Private key for `etcd.cert_file`.
  etcd.trusted_ca_file: CA certificates used to verify clients. If set, the `https` URLs require a client certificate.
  etcd.client_cert_auth: Uses the client certificate's common name as the user for gRPC calls without a token. Requires `etcd.trusted_ca_file`.
  etcd.wal_dir: Directory for the Raft log and snapshots, which both APIs share. Defaults to `raft` in `data_dir`.
  etcd.has_restored_folder: Set automatically when the server starts from a directory restored by `etcdutl`, so that the other members of the new cluster wait for its data.
  etcd.cluster_name: Cluster name. Servers with different cluster names won't join each other.
  etcd.initial_cluster: One `NAME=URL` entry for each of the `bootstrap_expect` servers, with its node name and server port. A majority of them can then form the cluster.
  etcd.force_new_cluster: Removes all other members at startup, which can lose writes. To use it again, first start the server once without it.
  etcd.election_timeout: How long a follower waits for the leader before it starts an election. Defaults to `performance.raft_multiplier` seconds.
  etcd.heartbeat_interval: Interval between leader heartbeats. Defaults to a tenth of the election timeout.
  etcd.enable_grpc_gateway: Serves the JSON gateway on the client port.
  etcd.require_member_add: Requires `etcdctl member add` for a new server while etcd authentication or client certificates are enabled.
  etcd.advertise_peer_urls: Peer URLs that `etcdctl member list` shows for this server. Defaults to the address of the server port.
  etcd.advertise_peer_port: Port that other agents use to reach `ports.server`, if it is forwarded. 0 means the same port.
  etcd.max_learners: Maximum number of learners that `etcdctl member add --learner` can add.
  etcd.strict_reconfig_check: Rejects `etcdctl member add` while a voting member is down or hasn't started yet.
  etcd.exchange_gossip_keys: Makes servers exchange gossip keys over the server port, which must require certificates. Without `encrypt`, each server generates a key at startup, and client agents can't join.
  etcd.peer_client_cert_file: Client certificate for connections to other servers. Defaults to the server port's certificate.
  etcd.peer_client_key_file: Private key for `etcd.peer_client_cert_file`.
  etcd.peer_cert_allowed_cn: Common names allowed in other agents' certificates, both on the server port and when connecting to servers.
  etcd.peer_cert_allowed_hostname: Allowed hostnames or IP addresses. Another agent's certificate must be valid for one of them.
  etcd.verify_peer_address: Requires a server's certificate to contain its IP address, unless `verify_server_hostname` is set.

SQL:
  sql.statement_timeout: How long a [SQL statement](../advanced/sql.md) may run before it is canceled. A reload applies to new connections only.
  sql.max_memory: Memory limit for the SQL process, such as `2GiB`. The minimum is `256MiB`.
  sql.max_connections: Maximum number of authenticated SQL connections. One token can use half of them, and one IP address three quarters.
  sql.idle_timeout: Closes a connection that has been idle this long, unless it uses `LISTEN`. `"0s"` means no limit. A reload applies to new connections only.
  sql.idle_transaction_timeout: Closes a connection that has been idle this long in an open transaction, even if it uses `LISTEN`.

Ranges:
  ranges.processes: Maximum number of processes that a server uses for [ranges](../advanced/ranges.md). Defaults to the number of CPU cores minus one, between 1 and 8.
  ranges.zone_tag: Key in `node_meta` that holds a server's zone. A range's replicas are placed in different zones.
  ranges.merge_after: How long two adjacent ranges must stay small before they are merged.
  ranges.repair_after: How long a server can be down before its replicas are recreated on other servers.
  ranges.data_dir: Directory for range logs and snapshots, for example on a second disk. Defaults to `ranges` in `data_dir`.
