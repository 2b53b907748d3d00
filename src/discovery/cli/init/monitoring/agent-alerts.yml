# Prometheus alerts for the scrape job "discovery". Load raft-alerts.yml too. See docs/operations/monitoring.md.
# Every selector names that job, because a scraped service can export any metric.
# Most gauges are selected by patterns, because their names contain the host unless telemetry.disable_hostname is set.
# Prometheus need not scrape clients: they announce lasting problems in gossip, and the servers export members_problems.
groups:
- name: discovery.rules
  rules:
  - alert: DiscoveryWatchdog
    expr: vector(1)
    labels:
      severity: none
    annotations:
      summary: This alert always fires, to show that Prometheus and Alertmanager deliver alerts
      description: Route it to a receiver that notifies you when it stops arriving.
  - alert: DiscoveryAgentDown
    expr: up{job="discovery"} == 0
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: Prometheus cannot scrape the agent
      description: Start the agent. If it is running, check the address and token that Prometheus uses.
  - alert: DiscoveryJobMissing
    expr: absent(up{job="discovery"})
    for: 30m
    labels:
      severity: warning
    annotations:
      summary: No target has the job "discovery", so no other agent alert can fire
      description: Use this name for the agents' scrape job, or change the name in the alert rules.
  - alert: DiscoveryAgentRestarting
    expr: changes(process_start_time_seconds{job="discovery"}[15m]) > 2
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: The agent has restarted more than twice in 15 minutes
      description: Read the last log lines before a restart, and check the memory limit.
  - alert: DiscoveryCommitsStalled
    expr: '{job="discovery",__name__=~"consul_(.+_)?raft_commit_stalled_seconds"} > 0'
    for: 30s
    labels:
      severity: critical
    annotations:
      summary: The leader is not committing writes, although its followers respond
      description: Check the disks and logs of the followers that "discovery doctor" names.
  - alert: DiscoveryStateDiffers
    expr: '{job="discovery",__name__=~"consul_(.+_)?state_differing_servers"} > 0'
    labels:
      severity: critical
    annotations:
      summary: Servers have different data at the same index
      description: Run "discovery operator state compare", which names the server and the command that repairs it.
  - alert: DiscoveryPrimaryReplaced
    expr: '{job="discovery",__name__=~"consul_(.+_)?replication_primary_replaced"} > 0'
    labels:
      severity: critical
    annotations:
      summary: The primary datacenter is a different or empty cluster, so replication has stopped
      description: Run "discovery operator replication status" there to see your options.
  - alert: DiscoveryReplicationBehind
    expr: '{job="discovery",__name__=~"consul_(.+_)?replication_lag_seconds"} > 300'
    labels:
      severity: warning
    annotations:
      summary: A secondary datacenter has not replicated {{ $labels.kind }} for five minutes
      description: Run "discovery operator replication status" there, which shows the error.
  - alert: DiscoveryServerUnhealthy
    expr: '{job="discovery",__name__=~"consul_(.+_)?autopilot_healthy"} == 0 and on (job, instance) {job="discovery",__name__=~"consul_(.+_)?server_isLeader"}
      == 1'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: A server has failed or is behind the leader
      description: Find it with "discovery operator autopilot state", and read its log.
  - alert: DiscoveryNoFailureTolerance
    expr: '{job="discovery",__name__=~"consul_(.+_)?autopilot_failure_tolerance"} == 0 and on (job, instance) {job="discovery",__name__=~"consul_(.+_)?server_isLeader"}
      == 1'
    for: 10m
    labels:
      severity: critical
    annotations:
      summary: One more server failure would cause quorum loss
      description: Restart or add servers until at least three voters are healthy.
  - alert: DiscoveryMemoryLow
    expr: '{job="discovery",__name__=~"consul_(.+_)?runtime_memory_used_bytes"} / on (job, instance) {job="discovery",__name__=~"consul_(.+_)?runtime_memory_limit_bytes"} >= 0.7'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The agent uses 70% of its memory or more
      description: A server rejects new xDS streams and imports. Delete data, or give all servers more memory.
  - alert: DiscoveryMemoryFull
    expr: '{job="discovery",__name__=~"consul_(.+_)?runtime_memory_pressure"} >= 2'
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A server is so low on memory that it rejects new data
      description: >-
        Delete data, or give all servers more memory. Largest consumers:
        {{- range printf "sort_desc({job='discovery',instance='%s',__name__=~'consul_(.+_)?runtime_memory_consumer_bytes'})" $labels.instance | query }}
        {{ .Labels.consumer }} ({{ humanize1024 .Value }}B){{ end }}.
  - alert: DiscoveryDiskFilling
    expr: '{job="discovery",__name__=~"consul_(.+_)?raft_disk_free_bytes"} > 0 < 2^30'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Less than 1 GiB is free on a server's disk
      description: Free space on the disk with data_dir, or enlarge it.
  - alert: DiscoveryDiskFull
    expr: '{job="discovery",__name__=~"consul_(.+_)?raft_disk_low"} == 1'
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A server rejects writes because its disk is almost full
      description: Free space, but delete nothing in data_dir. The server recovers automatically.
  - alert: DiscoveryDiskSlow
    expr: rate(consul_raft_leader_dispatchLog_sum{job="discovery"}[5m]) / rate(consul_raft_leader_dispatchLog_count{job="discovery"}[5m]) > 50
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The leader's disk writes take more than 50 ms on average
      description: Move data_dir to an SSD that no other application keeps busy.
  - alert: DiscoveryAgentOverloaded
    expr: rate(consul_runtime_loop_lag_sum{job="discovery"}[5m]) / rate(consul_runtime_loop_lag_count{job="discovery"}[5m]) > 50
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Event loop lag averages more than 50 ms
      description: Check CPU usage and swapping. Find busy clients with "discovery monitor -log-level=debug".
  - alert: DiscoveryAgentSaturated
    expr: '{job="discovery",__name__=~"consul_(.+_)?runtime_saturation"} > 0.8'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Requests wait for the agent most of the time
      description: The runtime_busy_client metric and the Cluster page show the client and the endpoint.
  - alert: DiscoveryRequestsFailing
    expr: |-
      rate(consul_client_rpc_failed{job="discovery"}[5m]) / rate(consul_client_rpc{job="discovery"}[5m]) > 0.05
      or max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="rpc"}) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: A client agent's calls to the servers keep failing
      description: Read its log, and check its tokens and its connection to port 8300. Affected clients have "rpc" in the "problems" tag in "discovery members -detailed".
  - alert: DiscoveryRequestsLimited
    expr: rate(consul_rpc_rate_limit_exceeded{job="discovery"}[5m]) + rate(consul_client_rpc_exceeded{job="discovery"}[5m]) + rate(consul_client_http_exceeded{job="discovery"}[5m])
      > 0
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: Clients exceed a limit for requests or connections
      description: Find the client in the log. Fix it, or raise the value in "limits" and reload.
  - alert: DiscoveryGossipDegraded
    expr: '{job="discovery",__name__=~"consul_(.+_)?memberlist_health_score"} > 2'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The agent often gets no reply to its gossip probes
      description: Check the machine's load, and that port 8301 is open for UDP and TCP.
  # Certificates from auto_encrypt are always short-lived, and the agent renews them.
  - alert: DiscoveryCertificateExpiring
    expr: '{job="discovery",__name__=~"consul_(.+_)?tls_certificate_days_left",file!="auto_encrypt"} < 30'
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A certificate expires within 30 days
      description: Renew the certificate named in the "file" label with "discovery tls cert renew". If it is the CA, rotate the CA.
  - alert: DiscoveryTokenExpiring
    expr: '{job="discovery",__name__=~"consul_(.+_)?acl_token_days_left"} != 0 < 30'
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A token expires within 30 days
      description: Find it with "discovery acl token list". Give its users a new token, and delete the old one.
  - alert: DiscoveryMeshRootExpiring
    expr: '{job="discovery",__name__=~"consul_(.+_)?mesh_active_root_ca_expiry"} != 0 < 30 * 86400'
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: The mesh root certificate expires within 30 days
      description: Rotate the root in the primary datacenter.
  - alert: DiscoveryMeshIntermediateOverdue
    expr: '{job="discovery",__name__=~"consul_(.+_)?mesh_intermediate_overdue_seconds"} > 0'
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A secondary datacenter cannot renew its intermediate certificate
      description: Check the connection to the primary datacenter and the replication token. The leader's log has the reason.
  - alert: DiscoveryBootstrapEntryMissing
    expr: '{job="discovery",__name__=~"consul_(.+_)?mesh_bootstrap_missing_entries"} > 0'
    for: 5m
    labels:
      severity: critical
    annotations:
      summary: A config entry from config_entries.bootstrap does not exist, so its denials are not enforced
      description: Search the leader's log for "config entry not created". If you deleted the entry, remove it from the configuration too.
  - alert: DiscoveryMeshLeafOverdue
    expr: '{job="discovery",__name__=~"consul_(.+_)?mesh_leaf_overdue_seconds"} > 120'
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: An agent cannot renew a service's certificate
      description: Check the servers, the service's token and CSRMaxPerSecond. The agent's log has the reason.
  - alert: DiscoveryProxyStreamsHigh
    expr: |-
      max by (job, instance) ({job="discovery",__name__=~"consul_(.+_)?xds_server_streams"})
      > 0.8 * max by (job, instance) ({job="discovery",__name__=~"consul_(.+_)?xds_server_stream_limit"} > 0)
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A server configures more than 80% of the proxies that its limit allows
      description: Check that the other servers have enough free streams for its proxies. If not, raise limits.xds_max_streams.
  - alert: DiscoveryDescriptorsLow
    expr: process_open_fds{job="discovery"} / process_max_fds{job="discovery"} > 0.8
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The agent uses more than 80% of its file descriptors
      description: Raise the limit for open files, or find the client that leaves connections open.
  - alert: DiscoveryHistoryStopped
    expr: '{job="discovery",__name__=~"consul_(.+_)?history_stopped"} > 0'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The agent cannot record its history
      description: Read the agent's log. Check the free disk space, the file and the token.
  - alert: DiscoveryBackupFailing
    expr: '{job="discovery",__name__=~"consul_(.+_)?backup_consecutive_failures"} > 0'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The last backup or its command has failed
      description: Read the server's log, and check the backup directory and the command.
  - alert: DiscoveryBackupOverdue
    expr: '{job="discovery",__name__=~"consul_(.+_)?backup_overdue_seconds"} > 900'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: A backup is more than 15 minutes late
      description: Check that the server has a leader, and read its log.
  - alert: DiscoveryRangeUnavailable
    expr: '{job="discovery",__name__=~"consul_(.+_)?ranges_without_leader"} > 0'
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: A range has no leader, so its keys are unavailable
      description: Start the servers that "discovery range list" shows for it.
  - alert: DiscoveryRangeUnhealthy
    expr: '{job="discovery",__name__=~"consul_(.+_)?ranges_unhealthy"} > 0'
    for: 10m
    labels:
      severity: warning
    annotations:
      summary: A range replica has failed or is lagging
      description: Find it with "discovery range list". Start its server, or add one for the replacement.
  - alert: DiscoveryRangeFilling
    expr: '{job="discovery",__name__=~"consul_(.+_)?ranges_max_size_usage"} > 0.9'
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: A range uses more than 90% of its size limit
      description: Delete keys, or raise the limit with "discovery range update".
  - alert: DiscoveryDnsTokenDenied
    expr: |-
      increase(consul_dns_denied_queries{job="discovery"}[2m]) > 0
      or max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="denied"}) > 0
    for: 3m
    labels:
      severity: critical
    annotations:
      summary: DNS lookups fail because the DNS token cannot read any service or any node
      description: Give acl.tokens.dns read access to services and nodes. Verify it with "discovery doctor".
  - alert: DiscoveryDnsFailing
    expr: |-
      increase(consul_dns_failed_queries{job="discovery"}[2m]) > 0
      or max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="dns"}) > 0
    for: 3m
    labels:
      severity: warning
    annotations:
      summary: DNS lookups keep getting SERVFAIL
      description: Search the agent's log for "DNS lookup failed". Affected clients have "dns" in the "problems" tag in "discovery members -detailed".
  - alert: DiscoveryDnsStale
    expr: |-
      increase(consul_dns_stale_queries{job="discovery"}[2m]) > 0
      or max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="stale"}) > 0
    for: 3m
    labels:
      severity: critical
    annotations:
      summary: DNS serves stale answers, which can include dead instances
      description: Run "discovery doctor" on the agent's machine. Affected clients have "stale" in the "problems" tag in "discovery members -detailed".
  - alert: DiscoveryLogsDropped
    expr: |-
      increase(consul_log_dropped_lines{job="discovery"}[2m]) > 0
      or increase(consul_audit_lost_records{job="discovery"}[2m]) > 0
      or max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="logs"}) > 0
    for: 3m
    labels:
      severity: warning
    annotations:
      summary: An agent drops log lines or audit records
      description: Check its log collector and the disk that holds its log files. Affected clients have "logs" in the "problems" tag in "discovery members -detailed".
  - alert: DiscoveryClientDiskFailing
    expr: max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="disk"}) > 0
    for: 3m
    labels:
      severity: warning
    annotations:
      summary: A client cannot write to its data directory
      description: Check whether the disk is full or hung. Affected clients have "disk" in the "problems" tag in "discovery members -detailed".
  - alert: DiscoveryRegistrationRejected
    expr: max by (job, datacenter) ({job="discovery",__name__=~"consul_(.+_)?members_problems",problem="sync"}) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The servers keep rejecting an agent's node, service or check, so instances may be missing
      description: Find the nodes with "discovery status", and run "discovery doctor" there.
  - alert: DiscoveryExternalCheckFrozen
    expr: max by (job, datacenter, external_node, check) (consul_external_checks_frozen{job="discovery"}) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: The external check {{ $labels.check }} of {{ $labels.external_node }} does not run, so it keeps its last status
      description: A dead instance would stay in DNS. Run "discovery status", which shows the cause.
  # Failed members stay listed for days, so only recent failures count. The leader's view decides, because an isolated
  # server sees all clients as failed. A quarter of the remaining clients is a fifth of all.
  - alert: DiscoveryManyNodesFailed
    expr: |-
      max by (job, datacenter) (
        ({job="discovery",__name__=~"consul_(.+_)?members_failed_clients"}
          - min_over_time({job="discovery",__name__=~"consul_(.+_)?members_failed_clients"}[15m])) >= 2
        >= on (job, instance) group_left () {job="discovery",__name__=~"consul_(.+_)?members_clients"} / 4
        and on (job, instance) {job="discovery",__name__=~"consul_(.+_)?server_isLeader"} == 1
      )
    for: 2m
    labels:
      severity: critical
    annotations:
      summary: At least 20% of the clients in {{ $labels.datacenter }} have failed within 15 minutes
      description: List them with "discovery members -status=failed", and look for a shared cause, such as a zone or a firewall rule.
  # Only the leader reports peers. The alert omits its labels, so that it continues with the next leader.
  - alert: DiscoveryPeerSilent
    expr: max by (job, datacenter, peer_name) (consul_peering_silence_seconds{job="discovery"}) > 60
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: The last contact of {{ $labels.datacenter }} with the peer {{ $labels.peer_name }} was {{ $value | humanizeDuration }} ago
      description: Its instances keep their last health. Run "discovery doctor" in both clusters, which says what to do.
  # Only the leader reports services. These alerts omit its labels, so that they continue with the next leader.
  # While no leader reports, the last values apply.
  - alert: DiscoveryServiceDown
    expr: |-
      max by (job, datacenter, service) (
        consul_health_service_down{job="discovery"}
        or (last_over_time(consul_health_service_down{job="discovery"}[5m])
          unless on (datacenter) consul_health_services_omitted{job="discovery"})
      ) == 1
    for: 1m
    labels:
      severity: critical
    annotations:
      summary: The service {{ $labels.service }} has no healthy instance in {{ $labels.datacenter }}
      description: Run "discovery status" with the service's name to see why.
  # Above the limit, a service without gauges may still be registered.
  - alert: DiscoveryServiceGone
    expr: |-
      group by (job, datacenter, service) (last_over_time(consul_health_service_down{job="discovery"}[1h]))
      unless on (datacenter, service) last_over_time(consul_health_service_down{job="discovery"}[2m])
      and on (datacenter) max by (datacenter) (max_over_time(consul_health_services_omitted{job="discovery"}[2m])) == 0
    labels:
      severity: warning
    annotations:
      summary: The last instance of the service {{ $labels.service }} was deregistered in {{ $labels.datacenter }}
      description: Start the service, unless it was removed on purpose. The alert resolves after an hour.
  - alert: DiscoverySecondClaimant
    expr: max by (job, datacenter, service) (consul_health_service_claimants{job="discovery"}) > 1
    for: 1m
    labels:
      severity: warning
    annotations:
      summary: More than one instance of the exclusive service {{ $labels.service }} is healthy in {{ $labels.datacenter }}
      description: Run "discovery status {{ $labels.service }}" to see the holder, and demote or stop the others.
  - alert: DiscoveryServicesOmitted
    expr: max by (job, datacenter) (last_over_time(consul_health_services_omitted{job="discovery"}[2m])) > 0
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Some services in {{ $labels.datacenter }} have no gauges, because there are too many or their names are too long
      description: Look for unwanted registrations with "discovery catalog services". DiscoveryServiceGone cannot fire until this is fixed.
  - alert: DiscoveryServicesHidden
    expr: |-
      group by (job, datacenter) (last_over_time(consul_health_services_omitted{job="discovery"}[2m]))
      unless on (datacenter) last_over_time(consul_health_service_down{job="discovery"}[2m])
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: Prometheus sees no service in {{ $labels.datacenter }}, so it cannot report one that is down
      description: Give the Prometheus token service:read and node:read.
