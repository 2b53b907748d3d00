# Meaning of each configuration key with an effect, by topic. The site adds types and defaults from the schema.
# If the agent computes the default, end the text with "Defaults to ...".

Node:
  datacenter: Name of the agent's datacenter.
  default_intention_policy: Decision, `allow` or `deny`, about connections without a matching intention. Set it on all agents. Defaults to the default policy of the ACLs.
  primary_datacenter: Datacenter that owns ACL policies, roles, global tokens, intentions, configuration entries and the roots of the mesh. Defaults to `datacenter`.
  data_dir: Folder for all data of the agent. Required, except with `-dev`.
  node_name: Name of the node, unique in its datacenter. Defaults to the host name.
  node_id: UUID of the node. Defaults to the ID in `data_dir`, or a new one.
  disable_host_node_id: Whether a new node ID is random instead of derived from the machine.
  node_meta: Metadata of the node, by which queries can filter.
  locality.region: Region that the catalog shows with the node.
  locality.zone: Zone that the catalog shows with the node.
  pid_file: File to which the agent writes its process ID.
  auto_reload_config: Whether the agent reloads its configuration when the files change.

Addresses and ports:
  bind_addr: Address on which the agent listens for other agents.
  advertise_addr: Address at which other agents reach this one. Defaults to `bind_addr`, or the only private address.
  advertise_addr_ipv4: Tagged address `lan_ipv4` of the node.
  advertise_addr_ipv6: Tagged address `lan_ipv6` of the node.
  advertise_addr_wan: Address at which other datacenters reach this agent. Defaults to `advertise_addr`.
  advertise_addr_wan_ipv4: Tagged address `wan_ipv4` of the node.
  advertise_addr_wan_ipv6: Tagged address `wan_ipv6` of the node.
  tagged_addresses: Additional addresses of the node in the catalog, by name. The keys `advertise_addr*` take precedence.
  translate_wan_addrs: Whether HTTP and DNS return [WAN addresses](datacenters.md#addresses-of-another-datacenter) for other datacenters.
  serf_lan: Listen address of gossip within the datacenter. Defaults to `bind_addr`.
  serf_wan: Listen address of gossip between datacenters. Defaults to `bind_addr`.
  client_addr: Listen addresses of DNS, HTTP, HTTPS and gRPC.
  addresses.dns: Listen addresses of DNS. Defaults to `client_addr`.
  addresses.http: Listen addresses of HTTP, or `unix://PATH`. Defaults to `client_addr`.
  addresses.https: Listen addresses of HTTPS, or `unix://PATH`. Defaults to `client_addr`.
  addresses.grpc: Listen addresses of gRPC, or `unix://PATH`. Defaults to `client_addr`.
  addresses.sql: Listen addresses of the SQL port. Defaults to `client_addr`.
  addresses.grpc_tls: Listen addresses of gRPC with TLS, or `unix://PATH`. Defaults to `client_addr`.
  unix_sockets.user: Owner of socket files, as a name or number. Defaults to the agent's user.
  unix_sockets.group: Group of socket files, as a name or number. Defaults to the agent's group.
  unix_sockets.mode: Octal permissions of socket files, such as `"770"`. Defaults to what the umask allows.
  ports.dns: Port of DNS, for UDP and TCP. -1 disables it.
  ports.http: Port of the HTTP API. -1 disables it.
  ports.https: Port of the HTTP API with TLS. -1 disables it.
  ports.grpc: Port of gRPC, for Envoy and health checks. 8502 with `-dev`. -1 disables it.
  ports.grpc_tls: Port of gRPC with TLS. -1 disables it.
  ports.sql: Port for SQL over PostgreSQL's protocol, such as 8432. It needs the extra `sql`. -1 disables it.
  ports.serf_lan: Port of gossip within the datacenter, for UDP and TCP.
  ports.serf_wan: Port of gossip between the servers of all datacenters. -1 disables it.
  ports.server: Port of a server for Raft and for requests of other agents.
  ports.sidecar_min_port: Lowest port that the agent assigns to a sidecar service.
  ports.sidecar_max_port: Highest port that the agent assigns to a sidecar service.
  ports.expose_min_port: Lowest port at which a sidecar [exposes a check](envoy.md#checks-through-the-sidecar).
  ports.expose_max_port: Highest port at which a sidecar exposes a check.

Joining and leaving:
  retry_join: Agents to join, or [cloud queries](cloud-join.md) for them. The agent retries whenever it [lacks servers](joining.md).
  retry_interval: Longest time between two attempts of `retry_join`.
  retry_max: Number of failed retries after which an agent that has never found its servers stops. 0 means no limit.
  start_join: Agents to join at the start, which fails if none responds.
  retry_join_wan: Servers of other datacenters to join. The server retries whenever it knows no other datacenter.
  retry_interval_wan: Longest time between two attempts of `retry_join_wan`.
  retry_max_wan: Number of failed retries of `retry_join_wan` after which the server stops. 0 means no limit.
  start_join_wan: Servers of other datacenters to join at the start, which fails if none responds.
  rejoin_after_leave: Whether an agent that has left joins its former members at the next start.
  leave_on_terminate: Whether the agent leaves the cluster on SIGTERM. Defaults to `true` only on client agents.
  skip_leave_on_interrupt: Whether the agent remains a member on Ctrl-C. Defaults to `true` only on servers.
  reconnect_timeout: Time after which a failed member is removed.
  reconnect_timeout_wan: Time after which a failed server is removed from the WAN pool.
  advertise_reconnect_timeout: Time after which the other agents remove this client agent if it has failed. 0 means their `reconnect_timeout`.

Gossip:
  encrypt: Gossip key from `discovery keygen`. A keyring in `data_dir` takes precedence.
  encrypt_verify_incoming: Whether an agent with a key refuses unencrypted gossip.
  encrypt_verify_outgoing: Whether an agent with a key encrypts the gossip that it sends.
  disable_keyring_file: Whether gossip keys stay only in memory, so that a restart discards their changes.
  serf_lan_allowed_cidrs: Networks from which LAN gossip is accepted. Defaults to all.
  serf_wan_allowed_cidrs: Networks from which WAN gossip is accepted. Defaults to all.
  disable_coordinates: Whether the agent stops publishing its network coordinate, which `?near` and `rtt` use.
  gossip_lan.gossip_interval: Time between two rounds of gossip messages in the LAN pool.
  gossip_lan.gossip_nodes: Number of LAN members that receive each round.
  gossip_lan.probe_interval: Time between two probes for failed LAN members.
  gossip_lan.probe_timeout: Time in which a LAN member must respond to a probe.
  gossip_lan.suspicion_mult: Factor for the time until a suspected LAN member counts as failed.
  gossip_lan.retransmit_mult: Factor for the number of times that a LAN message is repeated.
  gossip_wan.gossip_interval: Time between two rounds of gossip messages in the WAN pool.
  gossip_wan.gossip_nodes: Number of WAN members that receive each round.
  gossip_wan.probe_interval: Time between two probes for failed WAN members.
  gossip_wan.probe_timeout: Time in which a WAN member must respond to a probe.
  gossip_wan.suspicion_mult: Factor for the time until a suspected WAN member counts as failed.
  gossip_wan.retransmit_mult: Factor for the number of times that a WAN message is repeated.

Servers:
  server: Whether the agent is a server.
  bootstrap: Whether this server forms a new cluster alone. Set it on at most one server.
  bootstrap_expect: Number of servers that must join before a new cluster elects its first leader.
  read_replica: Whether this server is a [read replica](read-replicas.md), which has all data but never votes.
  performance.raft_multiplier: Factor from 1 to 10 for Raft's timeouts. 1 detects a failed leader in about a second.
  performance.leave_drain_time: Time for which a leaving server continues to serve requests.
  performance.rpc_hold_timeout: Time for which a request waits for a leader before it fails.
  raft_snapshot_threshold: Minimum number of new log entries for a snapshot. With more than 128 MiB of data, the log must also have grown by about the size of the data. Few but large entries cause a snapshot earlier. With 1, every change causes one.
  raft_snapshot_interval: Time between two checks of `raft_snapshot_threshold`.
  raft_trailing_logs: Number of log entries that remain on the disk after a snapshot, for slow followers. They are limited to 1 GiB or the size of the snapshot, whichever is larger, and to a quarter of the free space.
  session_ttl_min: Shortest TTL that a session may have.
  config_entries.bootstrap: List of [configuration entries](config-entries.md) that the leader creates if they do not exist.

Autopilot of a new cluster:
  autopilot.cleanup_dead_servers: Whether the leader removes failed servers. It does not while a server offers etcd's API.
  autopilot.last_contact_threshold: Longest time without contact to the leader for a healthy server.
  autopilot.max_trailing_logs: Largest number of log entries that a healthy server may lack.
  autopilot.min_quorum:
    Number of voters that must remain when failed servers are removed.
    Defaults to `bootstrap_expect`; 0 with redundancy zones or fewer than 3 servers.
  autopilot.server_stabilization_time: Time for which a new server must be healthy before it votes.
  autopilot.redundancy_zone_tag: Key in `node_meta` with a server's [zone](running-a-cluster.md#several-zones).

Backups:
  backup.directory: Folder in which this server saves [scheduled backups](backups.md). Without it, the server saves none.
  backup.interval: Time between two backups.
  backup.retain: Number of backups that remain. 0 means all.
  backup.args: Command that runs after each backup, with the path of the file in `DISCOVERY_BACKUP_FILE`.
  backup.timeout: Time after which the command is killed.

Pods:
  pod.probe_port: Port on `bind_addr` that tells [Kubernetes](kubernetes.md#operate) with an HTTP status whether the agent is ready. It turns this block on.
  pod.stop_timeout: Longest time for which a server continues after SIGTERM, because the quorum depends on it.

History:
  history.retention: Time for which this agent's [history](history.md) covers the past, such as `"30d"`. 0 turns it off. A day with `-dev`.
  history.max_rows: Largest number of rows in the history. The oldest are removed first.
  history.max_bytes: Largest size of the file `history.db`, at least 16 MiB. 64 MiB of memory with `-dev`.
  history.kv_prefixes: Prefixes of the keys whose values are recorded, such as `["config/"]`.

Callers:
  callers.enabled: Whether this agent counts and reports the [lookups of services](callers.md). A server with it also keeps the reports of all agents.

Services of Kubernetes:
  kubernetes_sync.enabled: Whether this agent registers the [Services of Kubernetes](kubernetes-services.md) in the catalog.
  kubernetes_sync.kubeconfig: File with the access to the API server. Defaults to the files of `kubectl`, then to the pod's service account.
  kubernetes_sync.token_file: File with the [token](kubernetes-services.md#permissions) for the catalog. Defaults to `acl.tokens.agent`.
  kubernetes_sync.node_name: Node of the catalog that has the instances. Each Kubernetes cluster needs its own.
  kubernetes_sync.default: Whether a Service without the annotation `consul.hashicorp.com/service-sync` is registered.
  kubernetes_sync.allow_namespaces: Namespaces whose Services may be registered. `*` stands for any text.
  kubernetes_sync.deny_namespaces: Exceptions from `allow_namespaces`.
  kubernetes_sync.service_prefix: Text before each name that no annotation sets.
  kubernetes_sync.add_namespace_suffix: Whether `-NAMESPACE` follows each name that no annotation sets.
  kubernetes_sync.shared_names: Names that several namespaces and other nodes [may use together](kubernetes-services.md#names). `*` stands for any text.
  kubernetes_sync.node_port_address: Address for a NodePort Service, one of `ExternalFirst`, `ExternalOnly`, `InternalOnly` and `Pod`.
  kubernetes_sync.load_balancer_endpoints: Whether a LoadBalancer Service gets the addresses of its pods, and not those of the load balancer.

etcd's API:
  etcd.enabled: Whether this server offers [etcd's v3 API](etcd.md).
  etcd.listen_client_urls: URLs of the listeners. Defaults to port 2379 of `client_addr`, with TLS if `etcd.cert_file` is set.
  etcd.advertise_client_urls: URLs in the member list. Defaults to the listeners, with `advertise_addr` for `0.0.0.0`.
  etcd.listen_metrics_urls: URLs of further listeners, which serve only health and metrics.
  etcd.metrics: With `extensive` instead of `basic`, the metrics include the duration of calls.
  etcd.max_conns_per_client: Connections from one address. 0 means half of those that the port allows.
  etcd.quota_backend_bytes: Size of keys, values and history above which writes are refused. -1 means no limit.
  etcd.auto_compaction_mode: Unit of the retention, `periodic` for time or `revision`.
  etcd.auto_compaction_retention: History that remains, as a duration, or a number of hours or revisions. "0" keeps everything.
  etcd.max_request_bytes: Size of the largest write, at most 32 MiB.
  etcd.max_txn_ops: Number of operations in a transaction.
  etcd.grpc_keepalive_min_time: Shortest allowed time between the pings of a client.
  etcd.grpc_keepalive_interval: Idle time after which the server pings a client. 0s disables pings.
  etcd.grpc_keepalive_timeout: Time that a client has to reply to a ping.
  etcd.watch_progress_notify_interval: Time between progress notifications for idle watches that request them.
  etcd.enable_lease_checkpoint: Whether the leader stores the remaining time of leases, so that the next leader does not give them their full TTL.
  etcd.lease_checkpoint_interval: Greatest time that a lease gains at a change of the leader while checkpoints are on.
  etcd.auth_token_ttl: Time after which an unused token expires.
  etcd.bcrypt_cost: Cost of new password hashes, from 4 to 31. Each step doubles the time of a login.
  etcd.cert_file: Certificate for the `https` URLs.
  etcd.key_file: Private key of that certificate.
  etcd.trusted_ca_file: Authorities of client certificates. If it is set, clients of the `https` URLs need a certificate.
  etcd.client_cert_auth: Whether the common name of a client certificate is the user of gRPC calls without a token. Needs `etcd.trusted_ca_file`.
  etcd.wal_dir: Folder for the Raft log and snapshots of both APIs. Defaults to `raft` in `data_dir`.
  etcd.has_restored_folder: Set by the server itself on a folder of etcdutl, so that the other members of a new cluster wait for its data.
  etcd.cluster_name: Name of the cluster. Servers with different names refuse to join each other.
  etcd.initial_cluster: >-
    `NAME=URL` of each of the `bootstrap_expect` servers, with its node name and server port. A majority of them then creates the cluster.
  etcd.force_new_cluster: >-
    Whether the server removes all other members at its start, which may lose writes. It acts again only after a start without it.
  etcd.election_timeout: Time without a leader before an election. Defaults to `performance.raft_multiplier` seconds.
  etcd.heartbeat_interval: Time between the heartbeats of the leader. Defaults to a tenth of the election timeout.
  etcd.enable_grpc_gateway: Whether the client port serves the JSON gateway.
  etcd.require_member_add:
    Whether a new server needs `etcdctl member add` while etcd's authentication is on, or its clients need certificates.
  etcd.advertise_peer_urls: Peer URLs that `etcdctl member list` shows for this server. Defaults to the address of its server port.
  etcd.advertise_peer_port: Port under which other agents reach `ports.server`, if it is forwarded. 0 means the same port.
  etcd.max_learners: Number of learners from which `etcdctl member add --learner` is refused.
  etcd.strict_reconfig_check: Whether `etcdctl member add` is refused while a member with a vote is down or has not started.
  etcd.exchange_gossip_keys: >-
    Whether servers give each other their gossip keys through the server port, which must require certificates. Without `encrypt`,
    each creates a key at its start. Client agents then cannot join.
  etcd.peer_client_cert_file: Certificate for connections to other servers. Defaults to that of the server port.
  etcd.peer_client_key_file: Private key of that certificate.
  etcd.peer_cert_allowed_cn: Common names of which the certificate of another agent needs one, at the server port and in connections to servers.
  etcd.peer_cert_allowed_hostname: Host names or IP addresses, for one of which such a certificate must be valid.
  etcd.verify_peer_address: Whether connections to servers require a certificate with their IP address, unless `verify_server_hostname` is set.

SQL:
  sql.statement_timeout: Time after which a statement is cancelled. A reload applies it to new connections.
  sql.max_memory: Memory that the SQL process may use, such as `2GiB`, and at least `256MiB`.
  sql.max_connections: Largest number of clients that are logged in to the SQL port. One token may have half, and one address three quarters.
  sql.idle_timeout: Time after which an unused connection without `LISTEN` is closed. `0s` means no limit. A reload applies it to new connections.
  sql.idle_transaction_timeout: The same for a connection with an open transaction, also with `LISTEN`.

Ranges:
  ranges.processes: Largest number of processes in which a server holds ranges. Defaults to its cores minus one, from 1 to 8.
  ranges.zone_tag: Key in `node_meta` that names the zone of a server. The replicas of a range are placed in different zones.
  ranges.merge_after: Time for which two neighbouring ranges must stay small until they are merged.
  ranges.repair_after: Time after which the replicas of a failed server are replaced on other servers.
  ranges.data_dir: Directory for the logs and snapshots of ranges, such as one on a second disk. Defaults to `ranges` in `data_dir`.

Services and checks:
  services: Services of this node, with the fields of [a registration](http/agent.md#put-v1agentserviceregister).
  checks: Checks of this node, with the fields of [a registration](http/agent.md#put-v1agentcheckregister).
  watches: Programs and HTTP requests that [run when data changes](watches.md).
  enable_script_checks: Whether checks may run programs, even checks from the HTTP API. Dangerous without ACLs.
  enable_local_script_checks: Whether checks from configuration files may run programs.
  enable_central_service_config:
    Whether `proxy-defaults` and `service-defaults` are [merged into proxies](mesh.md#settings).
  enable_external_checks:
    Whether this agent may run the checks of [nodes without an agent](external-services.md).
  external_checks_allow_local:
    Networks in CIDR notation that external checks may reach although they are [local to the agent](external-services.md#local-addresses).
  check_update_interval: Approximate delay before the catalog gets the new output of a check with an unchanged status.
  check_output_max_size: Size in bytes to which the output of a check is shortened.
  discard_check_output: Whether the output of checks is dropped, which saves writes.
  enable_agent_tls_for_checks: Whether checks use the agent's authorities and certificate, also one from `auto_encrypt`.

DNS:
  domain: Domain of the names that the agent resolves.
  alt_domain: Second domain with the same names.
  recursors: DNS servers to which queries for other domains are forwarded.
  dns_config.allow_stale: Whether any server may respond to a lookup, instead of only the leader.
  dns_config.max_stale: Age of a follower's data from which the lookup is repeated at the leader.
  dns_config.node_ttl: TTL of the records of nodes.
  dns_config.service_ttl: TTL of the records of services, by name. A name may end in `*`.
  dns_config.enable_truncate: Whether a shortened UDP response has the flag that makes clients retry over TCP.
  dns_config.only_passing: Whether instances with a warning are omitted, like critical ones.
  dns_config.disable_compression: Whether names in responses stay uncompressed.
  dns_config.udp_answer_limit: Largest number of records in a UDP response to a client without EDNS. Values above 8 count as 8.
  dns_config.udp_size_limit: Size in bytes of the largest UDP response to a public address.
  dns_config.udp_size_limit_private: Size in bytes of the largest UDP response to a loopback or private address.
  dns_config.a_record_limit: Largest number of A and AAAA records in a response. 0 means no limit.
  dns_config.recursor_timeout: Time in which a recursor must respond.
  dns_config.recursor_strategy: Order in which recursors are tried, `sequential` or `random`.
  dns_config.enable_additional_node_meta_txt: Whether responses include node metadata as additional TXT records.
  dns_config.use_cache: Whether the agent keeps the results of lookups, and answers with them during an [outage](dns.md#outages).
  dns_config.cache_max_age: Largest age of a prepared query's result that `use_cache` returns during an outage. 0 means three days.
  dns_config.serve_stale_for: Largest age of a cached response during an [outage](dns.md#outages). 0 disables such responses.
  dns_config.reuse_port: Whether several agents on this machine may [share the DNS port](read-replicas.md#use-more-cores-of-one-machine).
  dns_config.serve_stale_ttl: TTL of the records in a response from `serve_stale_for`.
  dns_config.soa.refresh: Refresh time of the SOA record in seconds.
  dns_config.soa.retry: Retry time of the SOA record in seconds.
  dns_config.soa.expire: Expiry time of the SOA record in seconds.
  dns_config.soa.min_ttl: Seconds for which resolvers may cache that a name does not exist.

HTTP:
  http_config.block_endpoints: Path prefixes that get status 403.
  http_config.response_headers: Headers that are added to every response.
  http_config.allow_write_http_from: Networks in CIDR notation from which writes are accepted. Defaults to all.
  http_config.allowed_origins: Origins whose web pages may write.
  http_config.use_cache: Whether requests with `?cached` use the agent's cache.
  ui: Whether the agent serves the [web interface](ui.md). `-dev` turns it on.
  ui_content_path: Path of the web interface.
  ui_dir: Folder whose files are served instead of the web interface.
  ui_config.dashboard_url_templates: The entry `service` is the address of a dashboard, to which the page of each service links.
  disable_http_unprintable_char_filter: Whether `PUT /v1/kv/` accepts keys with control characters, and new names may contain NUL.
  default_query_time: Time for which a blocking query without `?wait` waits.
  max_query_time: Longest time for which a blocking query waits.
  use_streaming_backend: Whether a client agent subscribes to watched services, and answers from its own views of them.
  discovery_max_stale: Age up to which followers serve catalog and health reads without `?stale`. 0 sends them to the leader.

Limits:
  limits.grpc_max_conns_per_client: Largest number of gRPC connections from one address, at most half of those that the port allows.
  limits.xds_max_streams: Largest number of proxies without an agent that this server configures. Further ones are sent to another server.
  limits.max_memory: Memory that a server may use, such as `2GiB`. From 70 % of it, the server [rejects growth](sizing.md#low-memory). By default, the limit is that of its cgroup or machine.
  limits.http_max_conns_per_client: Largest number of HTTP connections from one address.
  limits.https_handshake_timeout: Time in which an HTTPS client must complete the handshake.
  limits.rpc_handshake_timeout: Time in which a new connection to the server port must complete its handshake.
  limits.rpc_max_conns_per_client: Largest number of connections to the server port from one address. 0 means no limit.
  limits.rpc_rate: Requests per second that a client agent sends to servers. -1 means no limit.
  limits.rpc_max_burst: Number of requests that may exceed `limits.rpc_rate` at once.
  limits.request_limits.mode: Treatment of requests above the next two rates, `disabled`, `permissive` (log) or `enforcing`.
  limits.request_limits.read_rate: Reads per second that this server executes. -1 means no limit.
  limits.request_limits.write_rate: Writes per second that this server executes. -1 means no limit.
  limits.client_request_rate: Requests per second from one address. Further requests wait. -1 means no limit.
  limits.kv_max_value_size: Size in bytes of the largest value of a key.
  limits.txn_max_req_len: Size in bytes of the largest transaction.

Access control:
  acl.enabled: Whether [access control lists](access-control.md) apply.
  acl.mode: Whether requests without permission are refused (`enforce`) or only recorded (`report`).
  acl.default_policy: Decision if no rule matches, `allow` or `deny`. It is also the default for intentions, even if ACLs are off.
  acl.down_policy: Decision if no server or no primary datacenter can confirm a token, `allow`, `deny`, `extend-cache` or `async-cache`.
  acl.token_ttl: Time for which the agent caches the permissions of a token. The shortest of the three TTLs applies.
  acl.policy_ttl: Upper limit for `acl.token_ttl`, because policies are cached with their tokens.
  acl.role_ttl: Upper limit for `acl.token_ttl`, because roles are cached with their tokens.
  acl.enable_key_list_policy: Whether listing keys needs the permission `list`.
  acl.enable_token_persistence: Whether tokens from `acl set-agent-token` are stored in `data_dir`.
  acl.enable_token_replication: Whether a secondary datacenter copies the global tokens.
  acl.tokens.default: Token for requests that have none.
  acl.tokens.agent: Token for the agent's own requests. Defaults to `acl.tokens.default`.
  acl.tokens.agent_master: Token with which an operator manages this agent, even while no server responds.
  acl.tokens.master: Secret of a management token that the leader creates, unless it was revoked.
  acl.tokens.replication: Token with which a secondary datacenter copies from the primary one.
  acl.tokens.config_file_service_registration: Token for services and checks from files that have none.
  acl.tokens.history: Token with which a client agent records its history. Defaults to `acl.tokens.agent`. Servers need none.
  acl.tokens.dns: Token for DNS lookups. Defaults to `acl.tokens.default`.
  acl.initial_tokens.agent: Secret of a token for `acl.tokens.agent`, which the leader of a new cluster creates.
  acl.initial_tokens.dns: Secret of a token for `acl.tokens.dns`, which the leader of a new cluster creates.
  acl.initial_tokens.metrics: Secret of a token for Prometheus, which the leader of a new cluster creates.
  audit.enabled: Whether the agent [records each HTTP request](access-control.md#write-an-audit-log).
  audit.sink: Files of the audit log and their rotation, by name.

TLS:
  ca_file: PEM file with the trusted certificate authorities.
  ca_path: Folder of PEM files with trusted certificate authorities, if `ca_file` is not set.
  cert_file: PEM file with the agent's [certificate](certificates.md).
  key_file: PEM file with the private key of `cert_file`.
  verify_incoming: Whether the server port and HTTPS require client certificates.
  verify_incoming_rpc: Whether the server port requires client certificates.
  verify_incoming_https: Whether HTTPS requires client certificates.
  verify_outgoing: Whether connections to servers require TLS and a trusted certificate.
  verify_server_hostname: Whether servers need a certificate for `server.DATACENTER.DOMAIN`. Implies `verify_outgoing`.
  verify_raft_hostname: Whether `verify_incoming` requires server certificates for Raft.
  tls_min_version: Oldest accepted TLS version. Versions before 1.2 are always refused.
  tls_cipher_suites: Cipher suites for TLS up to 1.2, separated by commas. Defaults to a built-in list.
  tls.internal_rpc.ca_file: File with the trusted authorities for the server port. Defaults to `ca_file`.
  tls.internal_rpc.ca_path: Folder with the trusted authorities for the server port. Defaults to `ca_path`.
  tls.internal_rpc.cert_file: Certificate for the server port. Defaults to `cert_file`.
  tls.internal_rpc.key_file: Private key for the server port. Defaults to `key_file`.
  tls.internal_rpc.verify_incoming: Whether the server port requires client certificates. Defaults to `verify_incoming`.
  tls.internal_rpc.tls_min_version: Oldest TLS version for the server port. Defaults to `tls_min_version`.
  tls.internal_rpc.tls_cipher_suites: Cipher suites for the server port. Defaults to `tls_cipher_suites`.
  tls.internal_rpc.verify_outgoing: Whether connections to servers require TLS. Defaults to `verify_outgoing`.
  tls.internal_rpc.verify_server_hostname: Whether the names of servers are verified. Defaults to `verify_server_hostname`.
  tls.https.ca_file: File with the trusted authorities for HTTPS. Defaults to `ca_file`.
  tls.https.ca_path: Folder with the trusted authorities for HTTPS. Defaults to `ca_path`.
  tls.https.cert_file: Certificate for HTTPS. Defaults to `cert_file`.
  tls.https.key_file: Private key for HTTPS. Defaults to `key_file`.
  tls.https.verify_incoming: Whether HTTPS requires client certificates. Defaults to `verify_incoming`.
  tls.https.tls_min_version: Oldest TLS version for HTTPS. Defaults to `tls_min_version`.
  tls.https.tls_cipher_suites: Cipher suites for HTTPS. Defaults to `tls_cipher_suites`.
  tls.grpc.ca_file: File with the trusted authorities for gRPC. Defaults to `ca_file`.
  tls.grpc.ca_path: Folder with the trusted authorities for gRPC. Defaults to `ca_path`.
  tls.grpc.cert_file: Certificate for gRPC. Defaults to `cert_file`.
  tls.grpc.key_file: Private key for gRPC. Defaults to `key_file`.
  tls.grpc.verify_incoming: Whether gRPC requires client certificates. Defaults to `tls.defaults.verify_incoming`.
  tls.grpc.tls_min_version: Oldest TLS version for gRPC. Defaults to `tls_min_version`.
  tls.grpc.tls_cipher_suites: Cipher suites for gRPC. Defaults to `tls_cipher_suites`.
  tls.grpc.use_auto_cert: Whether gRPC uses the certificate from `auto_encrypt` if it has no `cert_file`.
  tls.sql.ca_file: File with the trusted authorities for the SQL port. Defaults to `ca_file`.
  tls.sql.ca_path: Folder with the trusted authorities for the SQL port. Defaults to `ca_path`.
  tls.sql.cert_file: Certificate for the SQL port. Defaults to `cert_file`, or to the one from `auto_encrypt`.
  tls.sql.key_file: Private key for the SQL port. Defaults to `key_file`.
  tls.sql.verify_incoming: Whether the SQL port requires client certificates. Defaults to `verify_incoming`.
  tls.sql.tls_min_version: Oldest TLS version for the SQL port. Defaults to `tls_min_version`.
  tls.sql.tls_cipher_suites: Cipher suites for the SQL port. Defaults to `tls_cipher_suites`.

Issued certificates:
  auto_encrypt.allow_tls: Whether this server issues certificates to client agents. Implies `connect.enabled`.
  auto_encrypt.tls: Whether this client agent requests its certificate from the servers.
  auto_encrypt.dns_san: Additional DNS names in the requested certificate.
  auto_encrypt.ip_san: Additional IP addresses in the requested certificate.
  connect.enabled: Whether the servers run a certificate authority. Defaults to `true`.
  connect.ca_provider: Implementation of the authority. `consul` is the built-in one, and `vault` needs the extra of that name.
  connect.ca_config: Initial settings of the authority. Later, only the HTTP API changes them.

Cluster peering:
  peering.enabled: Whether the servers create and serve peerings with other clusters. To accept one, they also need `ports.grpc_tls`.

Logs and metrics:
  log_level: Lowest level that is logged, `TRACE`, `DEBUG`, `INFO`, `WARN` or `ERROR`. Child processes log nothing below `INFO`.
  log_sublevels: Levels that replace `log_level` for subsystems such as `agent.http`.
  log_json: Whether each line of the log, of standard output and of standard error is a [JSON object](agents.md#change-the-log-level).
  log_file: File to which the log is also written, or a folder with a final `/` for the name `consul.log`. A rotation renames `agent.log` to `agent-<time>.log`.
  log_rotate_bytes: Size in bytes at which a new log file begins. 0 means no limit.
  log_rotate_duration: Time after which a new log file begins.
  log_rotate_max_files: Number of old log files that remain. 0 means all, and -1 none.
  enable_syslog: Whether the log is also sent to syslog, with the tag `consul`.
  syslog_facility: Facility of the messages to syslog.
  enable_debug: Whether the agent serves profiles at `/debug/pprof/`.
  telemetry.metrics_prefix: First part of the names of [metrics](monitoring.md).
  telemetry.disable_hostname: Whether the names of gauges omit the host name.
  telemetry.prometheus_retention_time: Any time above 0 enables the metrics for Prometheus.
  telemetry.filter_default: Whether metrics that match no rule of `prefix_filter` are reported.
  telemetry.prefix_filter: Rules that allow (`+prefix`) or block (`-prefix`) metrics.
  telemetry.statsd_address: Host and port of a StatsD server (UDP).
  telemetry.statsite_address: Host and port of a statsite server (TCP).
  telemetry.dogstatsd_addr: Address of a DogStatsD server.
  telemetry.dogstatsd_tags: Tags of the form `name:value` for all metrics to DogStatsD.
