# Description of each metric, by topic. Names are those in the source, without the `consul.` prefix.
# scripts/docs adds the type, and the labels of the metrics that `Metrics` declares.

Service health:
  health.service.down: 1 if a service has a critical instance and none that is passing or warning, otherwise 0. Leader only, Prometheus only. Labeled by `datacenter` and `service`.
  health.service.instances: Number of instances in each status (`passing`, `warning`, `critical` or `maintenance`). Leader only, Prometheus only. Labeled by `datacenter`, `service` and `status`.
  health.services_omitted: Services left out of the two gauges above, which cover at most 2,000 services with names of up to 256 characters. Leader only, Prometheus only. Labeled by `datacenter`.
  health.service.claimants: Healthy instances of a service with an exclusive name. Leader only, Prometheus only. Labeled by `datacenter` and `service`.
  health.service.query: Health lookups for a service.
  health.service.not-found: Health lookups that returned no instances.
  health.service.panic: Lookups that also returned unhealthy instances because the service was below its panic threshold.
  external_checks.frozen: 1 for each external check that no agent runs, up to 20.
  external_checks.running: External service checks that this agent runs.

Leadership and autopilot:
  server.isLeader: 1 on the leader, otherwise 0.
  raft_leader_elections_total: Leader elections that this server has won.
  raft_leader_last_contact_seconds: Time since this server last heard from a leader, or 0 on a leader with a valid lease. Normally below 1.
  autopilot.healthy: 1 if there is a leader and all servers are healthy. Reported by the leader, and as 0 by a server without one.
  autopilot.failure_tolerance: Number of voters that can fail without losing quorum. Reported by the leader, and as 0 by a server without one.
  state.differing_servers: Servers whose data differed from the others in the last consistency check. Leader only.
  raft.peers: Servers in the Raft configuration.
  raft.state.candidate: Elections that this server has started, including failed pre-votes.
  raft.state.follower: Times this server became a follower.
  raft.state.leader: Times this server became the leader.
  raft.transition.heartbeat_timeout: Times this server timed out waiting for the leader's heartbeat.
  raft.leader.lastContact: Time since the leader last heard from a follower.
  raft.verify_leader: Rounds in which the leader confirmed its leadership with the followers.
  leader.reconcile: Time to reconcile the gossip members with the catalog.
  leader.reconcileMember: Time to reconcile one member with the catalog.
  leader.reapTombstones: Time to remove the tombstones of deleted keys.

Raft log and snapshots:
  raft.apply: Writes proposed to Raft.
  raft.commitTime: Time from proposing a write to committing it.
  raft_commit_duration_seconds: Commit latency in seconds. Normally below 0.05.
  raft.commitNumLogs: Log entries in the most recent commit.
  raft.commit_stalled_seconds: How long the leader has been unable to commit its pending entries, or 0. Leader only.
  raft.last_index: Index of the last entry in the Raft log.
  raft.applied_index: Index of the last entry applied to the state.
  raft.leader.dispatchLog: Time to write log entries to the leader's disk. Normally below 10 ms.
  raft.leader.dispatchNumLogs: Log entries in the leader's most recent disk write. Leader only.
  raft.disk_free_bytes: Free space on the disk that holds the Raft log.
  raft.disk_low: 1 while writes are rejected because the disk is almost full.
  raft.replication.appendEntries.logs: Log entries sent to followers.
  raft.replication.appendEntries.rpc: Time for a follower to acknowledge log entries.
  raft_replication_append_entries_rpc_duration_seconds: Mean time for followers to acknowledge log entries over the last ten seconds, or 0 if none were sent. Normally below 0.02.
  raft.replication.heartbeat: Time for a follower to acknowledge a heartbeat.
  raft.replication.installSnapshot: Time for a follower to install a snapshot, measured on the leader.
  raft.rpc.installSnapshot: Time to receive and install a snapshot from the leader.
  raft.snapshot.takeSnapshot: Total time to take a snapshot.
  raft.fsm.apply: Time to apply committed entries to the state.
  raft.fsm.snapshot: Time to capture the state for a snapshot.
  fsm.persist: Time to write the captured state to a snapshot file.
  raft.fsm.restore: Time to restore the state from a snapshot.
  raft.fsm.lastRestoreDuration: Duration of the most recent snapshot restore, in milliseconds.

Catalog, KV store and sessions:
  state.nodes: Nodes in the catalog.
  state.services: Distinct service names in the catalog.
  state.service_instances: Service instances in the catalog.
  state.kv_entries: Keys in the KV store.
  catalog.register: Time to process a catalog registration.
  catalog.deregister: Time to process a catalog deregistration.
  catalog.service.query: Catalog lookups for a service.
  catalog.service.not-found: Catalog lookups that returned no instances.
  kvs.apply: Time to complete a KV write.
  txn.apply: Time to complete a transaction.
  txn.read: Time to complete a read-only transaction.
  session.apply: Time to create or destroy a session.
  session.renew: Time to renew a session.
  session_ttl.active: Active sessions that have a TTL. Leader only.
  session_ttl.invalidate: Time to invalidate an expired session.
  prepared-query.apply: Time to create, update or delete a prepared query.
  prepared-query.execute: Time to execute a prepared query.

DNS:
  dns.domain_query: Time to answer a DNS query for the agent's domain.
  dns.ptr_query: Time to answer a reverse DNS query.
  dns.failed_queries: SERVFAIL responses, either for the agent's domain or because of overload.
  dns.denied_queries: Lookups that failed because the DNS token can't read any service or any node.
  dns.stale_queries: Queries answered from the stale cache, or with data more than five seconds old.
  dns.recursor.exceeded: Queries that weren't forwarded because too many were already waiting for the recursors.

HTTP API:
  api.http: Time to serve an HTTP request.
  client.http.exceeded: HTTP connections rejected by the per-client limit.
  requests.bytes: Memory counted for [requests in flight](limits.md#too-many-requests-in-flight).
  requests.rejected: Requests rejected because the agent was short of memory or file descriptors. Normally 0.
  responses.bytes: Memory reserved for large responses that are being built or sent.
  responses.waiting: Large responses that are waiting for memory. Normally 0.
  client.api.catalog_datacenters: Requests to `/v1/catalog/datacenters`.
  client.api.success.catalog_datacenters: Successful requests to `/v1/catalog/datacenters`.
  client.api.error.catalog_datacenters: Failed requests to `/v1/catalog/datacenters`.
  client.api.catalog_nodes: Requests to `/v1/catalog/nodes`.
  client.api.success.catalog_nodes: Successful requests to `/v1/catalog/nodes`.
  client.api.error.catalog_nodes: Failed requests to `/v1/catalog/nodes`.
  client.api.catalog_node_services: Requests to `/v1/catalog/node/{node}`.
  client.api.success.catalog_node_services: Successful requests to `/v1/catalog/node/{node}`.
  client.api.error.catalog_node_services: Failed requests to `/v1/catalog/node/{node}`.
  client.api.catalog_services: Requests to `/v1/catalog/services`.
  client.api.success.catalog_services: Successful requests to `/v1/catalog/services`.
  client.api.error.catalog_services: Failed requests to `/v1/catalog/services`.
  client.api.catalog_service_nodes: Requests to `/v1/catalog/service/{service}`.
  client.api.success.catalog_service_nodes: Successful requests to `/v1/catalog/service/{service}`.
  client.api.error.catalog_service_nodes: Failed requests to `/v1/catalog/service/{service}`.
  client.api.catalog_register: Requests to `/v1/catalog/register`.
  client.api.success.catalog_register: Successful requests to `/v1/catalog/register`.
  client.api.error.catalog_register: Failed requests to `/v1/catalog/register`.
  client.api.catalog_deregister: Requests to `/v1/catalog/deregister`.
  client.api.success.catalog_deregister: Successful requests to `/v1/catalog/deregister`.
  client.api.error.catalog_deregister: Failed requests to `/v1/catalog/deregister`.

RPC:
  client.rpc: RPC requests from this agent to the servers.
  client.rpc.failed: RPC requests from this agent that failed.
  client.rpc.unavailable: RPC requests from this agent that no server could answer.
  client.rpc.exceeded: RPC requests rejected by this agent's `limits.rpc_rate`.
  client.views: Services that this agent subscribes to and keeps a local copy of.
  client.view.reads: Reads served from the agent's local copy of a service.
  client.view.snapshots: Complete instance lists received for these subscriptions.
  rpc.request: RPC requests that this server handled.
  rpc.request_error: RPC requests that failed on this server.
  rpc.query: Read requests that this server handled.
  rpc.queries_blocking: Blocking queries that are currently waiting.
  rpc.subscriptions: Open subscriptions to service health.
  rpc.consistentRead: Time to confirm leadership for a consistent read.
  rpc.cross-dc: Requests forwarded to another datacenter.
  rpc.raft_handoff: Raft connections that this server accepted.
  rpc.rate_limit.exceeded: Requests that exceeded this server's rate limits.

Gossip and membership:
  members.servers: Servers that are alive.
  members.clients: Clients that are alive.
  members.failed_clients: Clients in the failed state.
  members.problems: Live agents that report a persistent problem through gossip. At most about ten report each problem.
  memberlist.health.score: How well this agent keeps up with gossip. 0 is healthy, and higher is worse.
  memberlist.degraded.probe: Probes sent while this agent's own health score was degraded.
  memberlist.probeNode: Time to probe another member.
  memberlist.pushPullNode: Time to exchange the full member list with another member.
  memberlist.msg.alive: Gossip messages that report a member as alive.
  memberlist.msg.suspect: Gossip messages that report a member as suspect.
  memberlist.msg.dead: Gossip messages that report a member as dead.
  memberlist.msg.bad: Gossip packets and streams that were malformed or rejected.
  memberlist.tcp.accept: Incoming gossip TCP connections.
  memberlist.tcp.connect: Outgoing gossip TCP connections.
  memberlist.tcp.sent: Gossip bytes sent over TCP.
  memberlist.udp.sent: Gossip bytes sent over UDP.
  memberlist.udp.received: Gossip bytes received over UDP.
  serf.member.join: Members that joined.
  serf.member.left: Members that left gracefully.
  serf.member.failed: Members that failed.
  serf.member.update: Members whose tags changed.
  serf.events: User events received.
  serf.queries: Gossip queries received, such as keyring operations.
  serf.query_responses: Responses received to gossip queries.
  serf.queue.Event: Number of user events waiting to be gossiped.
  serf.queue.Intent: Number of join and leave messages waiting to be gossiped.
  serf.queue.Query: Number of queries waiting to be gossiped.

ACLs and TLS:
  acl.ResolveToken: Time to resolve an ACL token.
  acl.token.days_left: Days until the next long-lived token expires, or 0 if there is none. Reported by servers.
  acl.blocked.node.registration: Node registrations denied by ACLs.
  acl.blocked.service.registration: Service registrations denied by ACLs.
  acl.blocked.service.deregistration: Service deregistrations denied by ACLs.
  acl.blocked.check.registration: Check registrations denied by ACLs.
  acl.blocked.check.deregistration: Check deregistrations denied by ACLs.
  tls.certificate.days_left: Days until each of the agent's certificates expires.
  agent.tls.cert.expiry: Seconds until the agent's RPC certificate expires.
  caller.tls.certificate.days_left: Days until Prometheus's client certificate expires. Prometheus only. Labeled by `file`.

Memory, CPU and runtime:
  runtime.loop_lag: Event loop lag. Normally below 10 ms. Higher values mean that the agent is starved for CPU.
  runtime.saturation: Fraction of the last ten seconds during which work was queued for the event loop. Normally below 0.8.
  runtime.busy_client: Fraction of the last ten seconds spent on one client and endpoint. Reported for the three busiest pairs with a value of at least 0.05.
  runtime.memory_used_bytes: Memory that counts toward the limit.
  runtime.memory_limit_bytes: The memory limit, taken from `limits.max_memory`, the cgroup or the machine.
  runtime.memory_pressure: Number of memory thresholds that a server has crossed, from 0 to 3. At 2 or higher, it rejects new data.
  runtime.memory_consumer_bytes: Estimated size of the three largest memory consumers, while a server is low on memory.
  runtime.alloc_bytes: Resident memory of the agent process.
  runtime.sys_bytes: Resident memory of the agent process, under a second name for existing dashboards.
  runtime.heap_objects: Memory blocks that Python has allocated.
  runtime.num_goroutines: Tasks on the event loop.
  runtime.total_gc_runs: Garbage collections since the agent started.
  runtime.total_gc_pause_ns: Total time spent in garbage collection, in nanoseconds.
  runtime.full_gc.pause: Duration of a full garbage collection. Normally below 200 ms.
  runtime.full_gc.freed_bytes: Resident memory released by full garbage collections.
  runtime.full_gc.freed_objects: Objects freed by full garbage collections.
  runtime.task_failures: Unexpected internal exceptions. Any increase is a bug, so please report it with the traceback from the log.
  version: The Consul version that the agent reports, in the `version` label.

Backups, history and logs:
  backup.last_saved: Unix time of the most recent scheduled backup.
  backup.size_bytes: Size of the most recent backup.
  backup.consecutive_failures: Backups that have failed since the last successful one.
  backup.overdue_seconds: Time since the next backup was due, or 0 if it isn't overdue.
  history.size_bytes: Size of the history database.
  history.gaps: Times the history missed changes, not counting rows dropped by its size limits.
  history.stopped: 1 while the agent can't record history.
  log.dropped_lines: Log lines dropped because an output failed or couldn't keep up.
  audit.lost_records: Audit records dropped because a sink failed or couldn't keep up.

Federation and peering:
  replication.lag_seconds: Time since a secondary datacenter was last in sync with the primary. Normally below 70. Leader only.
  replication.errors: Failed attempts to replicate from the primary datacenter.
  replication.primary_replaced: 1 if the primary datacenter is now a different or empty cluster. Leader only.
  peering.healthy: 1 if the peering is connected, otherwise 0. Leader only.
  peering.silence_seconds: Time since the last message from the peer. Leader only.
  peering.exported_services: Services exported to the peer. Leader only.

Service mesh:
  mesh.active-root-ca.expiry: Seconds until the active root certificate expires.
  mesh.active-signing-ca.expiry: Seconds until the signing certificate expires.
  mesh.bootstrap.missing_entries: Entries in this server's `config_entries.bootstrap` that the cluster doesn't have.
  mesh.intermediate.overdue_seconds: Time since the intermediate certificate was due for renewal, or 0 if it isn't overdue.
  mesh.leaf.expiry: Seconds until the next leaf certificate on this agent expires.
  mesh.leaf.overdue_seconds: Time since the most overdue leaf certificate was due for renewal, or 0 if none is overdue.
  xds.server.streams: Open xDS streams from Envoy proxies.
  xds.server.stream_limit: Value of `limits.xds_max_streams`, on a server with gRPC enabled.

Kubernetes service sync:
  kubernetes_sync.instances: Service instances synced from Kubernetes.
  kubernetes_sync.writes: Instances that the sync registered, updated or deregistered.
  kubernetes_sync.problems: Kubernetes Services that couldn't be registered as requested.
  kubernetes_sync.failing_seconds: How long the sync has been failing, or 0.

SQL and ranges:
  sql.connections: Authenticated SQL connections.
  sql.request: Time to process one batch of SQL statements.
  sql.restarts: Unexpected exits of the SQL process.
  ranges.count: Ranges in the KV store. Leader only.
  ranges.size_bytes: Total size of the keys and values in all ranges. Leader only.
  ranges.max_size_usage: Size of the fullest ranged prefix, as a fraction of its limit. Leader only.
  ranges.failure_tolerance: Number of replicas that the least redundant range can lose. Leader only.
  ranges.unhealthy: Ranges that have no leader or have an unhealthy replica. Leader only.
  ranges.without_leader: Ranges that have no leader, so their keys are unavailable. Leader only.
  ranges.process.restarts: Unexpected exits of range processes.

etcd API (served at `/metrics` on the etcd port):
  etcd_server_has_leader: 1 if this server knows of a leader.
  etcd_server_is_leader: 1 on the leader, otherwise 0.
  etcd_server_is_learner: 1 if this server is a non-voting member.
  etcd_server_leader_changes_seen_total: Leader changes that this server has seen.
  etcd_server_id: This member's ID, in the `server_id` label.
  etcd_server_version: The etcd release that the API emulates, in the `server_version` label.
  etcd_cluster_version: The API version, in the `cluster_version` label.
  etcd_server_proposals_committed_total: Index of the last committed log entry.
  etcd_server_proposals_applied_total: Index of the last applied log entry.
  etcd_server_proposals_pending: Client writes on this server that are waiting for a result.
  etcd_server_proposals_failed_total: Client writes on this server that got no result.
  etcd_server_slow_apply_total: Log entries that took more than 100 ms to apply.
  etcd_server_heartbeat_send_failures_total: Heartbeats that were sent late.
  etcd_server_quota_backend_bytes: The storage quota, or -1 if there is none.
  etcd_server_health_success: Successful requests to `/health`.
  etcd_server_health_failures: Failed requests to `/health`.
  etcd_server_healthcheck: 1 if a `/livez` or `/readyz` check passed on its last run. Labeled by `name` and `type`.
  etcd_server_healthchecks_total: Number of times the `/livez` and `/readyz` checks have run. Labeled by `name`, `status` and `type`.
  etcd_disk_wal_fsync_duration_seconds: Time to write log entries durably to disk.
  etcd_disk_backend_commit_duration_seconds: Time to apply log entries to the in-memory state.
  etcd_network_peer_round_trip_time_seconds: Time for a follower to acknowledge a heartbeat. Labeled by `To`.
  etcd_network_peer_sent_bytes_total: Raft bytes sent to a member. Labeled by `To`.
  etcd_network_peer_received_bytes_total: Raft bytes received from a member. Labeled by `From`.
  etcd_network_peer_sent_failures_total: Times a member was unreachable. Labeled by `To`.
  etcd_mvcc_db_total_size_in_bytes: Size of the data that counts toward the quota.
  etcd_mvcc_db_total_size_in_use_in_bytes: Size of the data in use. It equals the total size, because the store doesn't fragment.
  etcd_mvcc_put_total: Put operations that this server has applied.
  etcd_mvcc_delete_total: Delete operations that this server has applied.
  etcd_mvcc_range_total: Range reads that this server has served.
  etcd_mvcc_txn_total: Transactions that this server has executed.
  etcd_debugging_mvcc_keys_total: Keys in the store.
  etcd_debugging_mvcc_current_revision: Revision of the most recent change.
  etcd_debugging_mvcc_compact_revision: Revision of the last compaction, or -1 if there was none.
  etcd_debugging_mvcc_watch_stream_total: Open watch streams.
  etcd_debugging_mvcc_watcher_total: Watchers across all watch streams.
  etcd_debugging_mvcc_slow_watcher_total: Watchers that are lagging behind.
  grpc_server_started_total: Calls started. Labeled by `grpc_method`, `grpc_service` and `grpc_type`, as are the other gRPC metrics.
  grpc_server_handled_total: Calls completed. Also labeled by `grpc_code`.
  grpc_server_handling_seconds: Call duration. Reported only with `etcd.metrics = "extensive"`.
  grpc_server_msg_received_total: Request messages received.
  grpc_server_msg_sent_total: Response messages sent.
  etcd_network_client_grpc_received_bytes_total: Total size of the gRPC requests received.
  etcd_network_client_grpc_sent_bytes_total: Total size of the gRPC responses sent.
