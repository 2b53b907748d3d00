# Run with "promtool test rules alert-tests.yml". Each alert must fire for the instance or service "bad" only.
rule_files:
- raft-alerts.yml
- agent-alerts.yml
tests:
- name: RaftLeaderElection
  interval: 1m
  input_series:
  - series: raft_leader_elections_total{job="discovery",instance="bad"}
    values: 1+0x17 2+0x12
  - series: raft_leader_elections_total{job="discovery",instance="good"}
    values: 1+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="RaftLeaderElection",instance="bad"}'
      value: 1
- name: RaftNoLeader
  interval: 1m
  input_series:
  - series: raft_leader_last_contact_seconds{job="discovery",instance="bad"}
    values: 0+60x30
  - series: raft_leader_last_contact_seconds{job="discovery",instance="good"}
    values: 0.1+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="RaftNoLeader",instance="bad"}'
      value: 1
- name: RaftLogReplicationLag
  interval: 1m
  input_series:
  - series: raft_replication_append_entries_rpc_duration_seconds{job="discovery",instance="bad"}
    values: 0.06+0x30
  - series: raft_replication_append_entries_rpc_duration_seconds{job="discovery",instance="good"}
    values: 0.01+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="RaftLogReplicationLag",instance="bad"}'
      value: 1
- name: RaftHighCommitLatency
  interval: 1m
  input_series:
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="bad",le="0.1"}
    values: 0+5x30
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="bad",le="1.0"}
    values: 0+10x30
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="bad",le="+Inf"}
    values: 0+10x30
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="good",le="0.1"}
    values: 0+10x30
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="good",le="1.0"}
    values: 0+10x30
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="good",le="+Inf"}
    values: 0+10x30
  # This server had slow commits until it lost leadership.
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="former",le="0.1"}
    values: 0+5x10 50+0x20
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="former",le="1.0"}
    values: 0+10x10 100+0x20
  - series: raft_commit_duration_seconds_bucket{job="discovery",instance="former",le="+Inf"}
    values: 0+10x10 100+0x20
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="RaftHighCommitLatency",instance="bad"}'
      value: 1
- name: DiscoveryAgentDown
  interval: 1m
  input_series:
  - series: up{job="discovery",instance="bad"}
    values: 0+0x30
  - series: up{job="discovery",instance="good"}
    values: 1+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryAgentDown",instance="bad"}'
      value: 1
- name: DiscoveryAgentRestarting
  interval: 1m
  input_series:
  - series: process_start_time_seconds{job="discovery",instance="bad"}
    values: 0+60x30
  - series: process_start_time_seconds{job="discovery",instance="good"}
    values: 1+0x15 2+0x15
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryAgentRestarting",instance="bad"}'
      value: 1
- name: DiscoveryCommitsStalled
  interval: 1m
  input_series:
  - series: consul_host_1_raft_commit_stalled_seconds{job="discovery",instance="bad"}
    values: 0+0x17 10+60x12
  - series: consul_host_1_raft_commit_stalled_seconds{job="discovery",instance="good"}
    values: 0+0x19 6 0+0x9
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryCommitsStalled",instance="bad"}'
      value: 1
- name: DiscoveryStateDiffers
  interval: 1m
  input_series:
  - series: consul_host_1_state_differing_servers{job="discovery",instance="bad"}
    values: 0+0x17 1+0x12
  - series: consul_host_1_state_differing_servers{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryStateDiffers",instance="bad"}'
      value: 1
- name: DiscoveryPrimaryReplaced
  interval: 1m
  input_series:
  - series: consul_host_1_replication_primary_replaced{job="discovery",instance="bad"}
    values: 0+0x17 1+0x12
  - series: consul_host_1_replication_primary_replaced{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryPrimaryReplaced",instance="bad"}'
      value: 1
- name: DiscoveryReplicationBehind
  interval: 1m
  input_series:
  - series: consul_host_1_replication_lag_seconds{job="discovery",instance="bad",kind="tokens"}
    values: 0+0x12 60+60x17
  - series: consul_host_1_replication_lag_seconds{job="discovery",instance="good",kind="tokens"}
    values: 64+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryReplicationBehind",instance="bad"}'
      value: 1
- name: DiscoveryServerUnhealthy
  interval: 1m
  input_series:
  - series: consul_host_1_autopilot_healthy{job="discovery",instance="bad"}
    values: 0+0x30
  - series: consul_host_1_autopilot_healthy{job="discovery",instance="good"}
    values: 1+0x30
  - series: consul_host_1_server_isLeader{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_host_1_server_isLeader{job="discovery",instance="good"}
    values: 1+0x30
  - series: consul_host_1_autopilot_healthy{job="discovery",instance="follower"}
    values: 0+0x30
  - series: consul_host_1_server_isLeader{job="discovery",instance="follower"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryServerUnhealthy",instance="bad"}'
      value: 1
- name: DiscoveryNoFailureTolerance
  interval: 1m
  input_series:
  - series: consul_autopilot_failure_tolerance{job="discovery",instance="bad"}
    values: 0+0x30
  - series: consul_autopilot_failure_tolerance{job="discovery",instance="good"}
    values: 1+0x30
  - series: consul_server_isLeader{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_server_isLeader{job="discovery",instance="good"}
    values: 1+0x30
  - series: consul_autopilot_failure_tolerance{job="discovery",instance="follower"}
    values: 0+0x30
  - series: consul_server_isLeader{job="discovery",instance="follower"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryNoFailureTolerance",instance="bad"}'
      value: 1
- name: DiscoveryMemoryLow
  interval: 1m
  input_series:
  - series: consul_runtime_memory_used_bytes{job="discovery",instance="bad"}
    values: 800+0x30
  - series: consul_runtime_memory_limit_bytes{job="discovery",instance="bad"}
    values: 1000+0x30
  - series: consul_runtime_memory_used_bytes{job="discovery",instance="good"}
    values: 800+0x30
  - series: consul_runtime_memory_limit_bytes{job="discovery",instance="good"}
    values: 2000+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryMemoryLow",instance="bad"}'
      value: 1
- name: DiscoveryMemoryFull
  interval: 1m
  input_series:
  - series: consul_runtime_memory_pressure{job="discovery",instance="bad"}
    values: 2+0x30
  - series: consul_runtime_memory_consumer_bytes{job="discovery",instance="bad",consumer="keys"}
    values: 1048576+0x30
  - series: consul_runtime_memory_consumer_bytes{job="discovery",instance="bad",consumer="sessions"}
    values: 3145728+0x30
  - series: consul_runtime_memory_pressure{job="discovery",instance="good"}
    values: 1+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryMemoryFull",instance="bad"}'
      value: 1
  alert_rule_test:
  - alertname: DiscoveryMemoryFull
    eval_time: 20m
    exp_alerts:
    - exp_labels: {job: discovery, instance: bad, severity: critical}
      exp_annotations:
        summary: A server is so low on memory that it rejects new data
        description: "Delete data, or give all servers more memory. Largest consumers: sessions (3MiB) keys (1MiB)."
- name: DiscoveryDiskFilling
  interval: 1m
  input_series:
  - series: consul_raft_disk_free_bytes{job="discovery",instance="bad"}
    values: 5000+0x30
  - series: consul_raft_disk_free_bytes{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDiskFilling",instance="bad"}'
      value: 1
- name: DiscoveryDiskFull
  interval: 1m
  input_series:
  - series: consul_raft_disk_low{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_raft_disk_low{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDiskFull",instance="bad"}'
      value: 1
- name: DiscoveryDiskSlow
  interval: 1m
  input_series:
  - series: consul_raft_leader_dispatchLog_sum{job="discovery",instance="bad"}
    values: 0+6000x30
  - series: consul_raft_leader_dispatchLog_sum{job="discovery",instance="good"}
    values: 0+4000x30
  - series: consul_raft_leader_dispatchLog_count{job="discovery",instance="bad"}
    values: 0+100x30
  - series: consul_raft_leader_dispatchLog_count{job="discovery",instance="good"}
    values: 0+100x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDiskSlow",instance="bad"}'
      value: 1
- name: DiscoveryAgentOverloaded
  interval: 1m
  input_series:
  - series: consul_runtime_loop_lag_sum{job="discovery",instance="bad"}
    values: 0+6000x30
  - series: consul_runtime_loop_lag_sum{job="discovery",instance="good"}
    values: 0+100x30
  - series: consul_runtime_loop_lag_count{job="discovery",instance="bad"}
    values: 0+100x30
  - series: consul_runtime_loop_lag_count{job="discovery",instance="good"}
    values: 0+100x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryAgentOverloaded",instance="bad"}'
      value: 1
- name: DiscoveryAgentSaturated
  interval: 1m
  input_series:
  - series: consul_runtime_saturation{job="discovery",instance="bad"}
    values: 0.95x30
  - series: consul_runtime_saturation{job="discovery",instance="good"}
    values: 0.3x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryAgentSaturated",instance="bad"}'
      value: 1
- name: DiscoveryRequestsFailing
  interval: 1m
  input_series:
  - series: consul_client_rpc_failed{job="discovery",instance="bad"}
    values: 0+10x30
  - series: consul_client_rpc_failed{job="discovery",instance="good"}
    values: 0+1x30
  - series: consul_client_rpc{job="discovery",instance="bad"}
    values: 0+100x30
  - series: consul_client_rpc{job="discovery",instance="good"}
    values: 0+100x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryRequestsFailing",instance="bad"}'
      value: 1
- name: DiscoveryRequestsLimited
  interval: 1m
  input_series:
  - series: consul_rpc_rate_limit_exceeded{job="discovery",instance="bad"}
    values: 0+1x30
  - series: consul_rpc_rate_limit_exceeded{job="discovery",instance="good"}
    values: 9+0x30
  - series: consul_client_rpc_exceeded{job="discovery",instance="bad"}
    values: 0+0x30
  - series: consul_client_rpc_exceeded{job="discovery",instance="good"}
    values: 0+0x30
  - series: consul_client_http_exceeded{job="discovery",instance="bad"}
    values: 0+0x30
  - series: consul_client_http_exceeded{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryRequestsLimited",instance="bad"}'
      value: 1
- name: DiscoveryGossipDegraded
  interval: 1m
  input_series:
  - series: consul_memberlist_health_score{job="discovery",instance="bad"}
    values: 4+0x30
  - series: consul_memberlist_health_score{job="discovery",instance="good"}
    values: 1+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryGossipDegraded",instance="bad"}'
      value: 1
- name: DiscoveryCertificateExpiring
  interval: 1m
  input_series:
  - series: consul_tls_certificate_days_left{job="discovery",instance="bad"}
    values: 29.9+0x30
  - series: consul_tls_certificate_days_left{job="discovery",instance="good"}
    values: 31+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryCertificateExpiring",instance="bad"}'
      value: 1
- name: DiscoveryTokenExpiring
  interval: 1m
  input_series:
  - series: consul_acl_token_days_left{job="discovery",instance="bad"}
    values: 29.9+0x30
  - series: consul_acl_token_days_left{job="discovery",instance="good"}
    values: 31+0x30
  - series: consul_acl_token_days_left{job="discovery",instance="none"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryTokenExpiring",instance="bad"}'
      value: 1
- name: DiscoveryMeshRootExpiring
  interval: 1m
  input_series:
  - series: consul_mesh_active_root_ca_expiry{job="discovery",instance="bad"}
    values: 86400+0x30
  - series: consul_mesh_active_root_ca_expiry{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryMeshRootExpiring",instance="bad"}'
      value: 1
- name: DiscoveryMeshIntermediateOverdue
  interval: 1m
  input_series:
  - series: consul_mesh_intermediate_overdue_seconds{job="discovery",instance="bad"}
    values: 600+0x30
  - series: consul_mesh_intermediate_overdue_seconds{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryMeshIntermediateOverdue",instance="bad"}'
      value: 1
- name: DiscoveryBootstrapEntryMissing
  interval: 1m
  input_series:
  - series: consul_mesh_bootstrap_missing_entries{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_mesh_bootstrap_missing_entries{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryBootstrapEntryMissing",instance="bad"}'
      value: 1
- name: DiscoveryMeshLeafOverdue
  interval: 1m
  input_series:
  - series: consul_mesh_leaf_overdue_seconds{job="discovery",instance="bad"}
    values: 600+0x30
  - series: consul_mesh_leaf_overdue_seconds{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryMeshLeafOverdue",instance="bad"}'
      value: 1
- name: DiscoveryProxyStreamsHigh
  interval: 1m
  input_series:
  - series: consul_xds_server_streams{job="discovery",instance="bad"}
    values: 900+0x30
  - series: consul_xds_server_stream_limit{job="discovery",instance="bad"}
    values: 1000+0x30
  - series: consul_xds_server_streams{job="discovery",instance="good"}
    values: 900+0x30
  - series: consul_xds_server_stream_limit{job="discovery",instance="good"}
    values: 2000+0x30
  - series: consul_xds_server_streams{job="discovery",instance="client"}
    values: 5+0x30
  - series: consul_xds_server_stream_limit{job="discovery",instance="client"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryProxyStreamsHigh",instance="bad"}'
      value: 1
- name: DiscoveryDescriptorsLow
  interval: 1m
  input_series:
  - series: process_open_fds{job="discovery",instance="bad"}
    values: 90+0x30
  - series: process_open_fds{job="discovery",instance="good"}
    values: 10+0x30
  - series: process_max_fds{job="discovery",instance="bad"}
    values: 100+0x30
  - series: process_max_fds{job="discovery",instance="good"}
    values: 100+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDescriptorsLow",instance="bad"}'
      value: 1
- name: DiscoveryHistoryStopped
  interval: 1m
  input_series:
  - series: consul_history_stopped{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_history_stopped{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryHistoryStopped",instance="bad"}'
      value: 1
- name: DiscoveryRangeUnavailable
  interval: 1m
  input_series:
  - series: consul_ranges_without_leader{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_ranges_without_leader{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryRangeUnavailable",instance="bad"}'
      value: 1
- name: DiscoveryRangeUnhealthy
  interval: 1m
  input_series:
  - series: consul_ranges_unhealthy{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_ranges_unhealthy{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryRangeUnhealthy",instance="bad"}'
      value: 1
- name: DiscoveryRangeFilling
  interval: 1m
  input_series:
  - series: consul_ranges_max_size_usage{job="discovery",instance="bad"}
    values: 0.95+0x30
  - series: consul_ranges_max_size_usage{job="discovery",instance="good"}
    values: 0.5+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryRangeFilling",instance="bad"}'
      value: 1
- name: DiscoveryBackupFailing
  interval: 1m
  input_series:
  - series: consul_backup_consecutive_failures{job="discovery",instance="bad"}
    values: 1+0x30
  - series: consul_backup_consecutive_failures{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryBackupFailing",instance="bad"}'
      value: 1
- name: DiscoveryBackupOverdue
  interval: 1m
  input_series:
  - series: consul_backup_overdue_seconds{job="discovery",instance="bad"}
    values: 1000+0x30
  - series: consul_backup_overdue_seconds{job="discovery",instance="good"}
    values: 0+0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryBackupOverdue",instance="bad"}'
      value: 1
- name: DiscoveryPeerSilent
  interval: 1m
  input_series:
  - series: consul_peering_silence_seconds{job="discovery",instance="leader",datacenter="dc1",peer_name="bad"}
    values: 0+60x30
  - series: consul_peering_silence_seconds{job="discovery",instance="leader",datacenter="dc1",peer_name="good"}
    values: 15+0x18 290 15+0x10
  promql_expr_test:
  - expr: count by (alertname, peer_name) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryPeerSilent",peer_name="bad"}'
      value: 1
- name: DiscoveryWatchdog
  interval: 1m
  input_series: []
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 1m
    exp_samples:
    - labels: '{alertname="DiscoveryWatchdog"}'
      value: 1
- name: DiscoveryJobMissing
  interval: 1m
  input_series:
  - series: up{job="agents",instance="good"}
    values: 1+0x40
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 35m
    exp_samples:
    - labels: '{alertname="DiscoveryJobMissing"}'
      value: 1
# Three minutes without a leader, and later two leaders at once. One alert fires without a break, from minute 1 to 15.
- name: DiscoveryServiceDown
  interval: 1m
  input_series:
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="bad"}
    values: 1x5 stale
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="good"}
    values: 0x5 stale
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="brief"}
    values: 0 0 1 0 0 0 stale
  - series: consul_health_services_omitted{job="discovery",instance="s1",datacenter="dc1"}
    values: 0x5 stale
  - series: consul_health_service_down{job="discovery",instance="s2",datacenter="dc1",service="bad"}
    values: _x9 1x3 stale
  - series: consul_health_service_down{job="discovery",instance="s2",datacenter="dc1",service="good"}
    values: _x9 0x3 stale
  - series: consul_health_service_down{job="discovery",instance="s2",datacenter="dc1",service="brief"}
    values: _x9 0x3 stale
  - series: consul_health_services_omitted{job="discovery",instance="s2",datacenter="dc1"}
    values: _x9 0x3 stale
  - series: consul_health_service_down{job="discovery",instance="s3",datacenter="dc1",service="bad"}
    values: _x12 1x3 0x10
  - series: consul_health_service_down{job="discovery",instance="s3",datacenter="dc1",service="good"}
    values: _x12 0x14
  - series: consul_health_service_down{job="discovery",instance="s3",datacenter="dc1",service="brief"}
    values: _x12 0x14
  - series: consul_health_services_omitted{job="discovery",instance="s3",datacenter="dc1"}
    values: _x12 0x14
  - series: consul_health_service_down{job="discovery",instance="t1",datacenter="dc2",service="bad"}
    values: 0x30
  - series: consul_health_services_omitted{job="discovery",instance="t1",datacenter="dc2"}
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 8m
    exp_samples:
    - labels: '{alertname="DiscoveryServiceDown",datacenter="dc1",service="bad"}'
      value: 1
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 12m
    exp_samples:
    - labels: '{alertname="DiscoveryServiceDown",datacenter="dc1",service="bad"}'
      value: 1
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 16m
    exp_samples: []
  - expr: sum by (alertname, datacenter, service) (count_over_time(ALERTS{alertstate="firing",severity!="none"}[1h]))
    eval_time: 25m
    exp_samples:
    - labels: '{alertname="DiscoveryServiceDown",datacenter="dc1",service="bad"}'
      value: 15
# The leader changes in minute 11.
- name: DiscoveryServiceGone
  interval: 1m
  input_series:
  - series: up{job="discovery",instance="s2"}
    values: 1x80
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="bad"}
    values: 0x5 stale
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="good"}
    values: 0x10 stale
  - series: consul_health_services_omitted{job="discovery",instance="s1",datacenter="dc1"}
    values: 0x10 stale
  - series: consul_health_service_down{job="discovery",instance="s2",datacenter="dc1",service="good"}
    values: _x12 0x70
  - series: consul_health_services_omitted{job="discovery",instance="s2",datacenter="dc1"}
    values: _x12 0x70
  promql_expr_test:
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 11m
    exp_samples:
    - labels: '{alertname="DiscoveryServiceGone",datacenter="dc1",service="bad"}'
      value: 1
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryServiceGone",datacenter="dc1",service="bad"}'
      value: 1
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 70m
    exp_samples: []
# A service that the limit has displaced is not reported as gone.
- name: DiscoveryServicesOmitted
  interval: 1m
  input_series:
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="omitted"}
    values: 0x5 stale
  - series: consul_health_service_down{job="discovery",instance="s1",datacenter="dc1",service="good"}
    values: 0x30
  - series: consul_health_services_omitted{job="discovery",instance="s1",datacenter="dc1"}
    values: 0x5 7x24
  promql_expr_test:
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryServicesOmitted",datacenter="dc1"}'
      value: 1
- name: DiscoveryDnsTokenDenied
  interval: 1m
  input_series:
  - series: consul_dns_denied_queries{job="discovery",instance="bad"}
    values: 0+5x30
  - series: consul_dns_denied_queries{job="discovery",instance="good"}
    values: 0x18 1x11
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDnsTokenDenied",instance="bad"}'
      value: 1
- name: DiscoveryDnsFailing
  interval: 1m
  input_series:
  - series: consul_dns_failed_queries{job="discovery",instance="bad"}
    values: 0+5x30
  - series: consul_dns_failed_queries{job="discovery",instance="good"}
    values: 0x18 1x11
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDnsFailing",instance="bad"}'
      value: 1
- name: DiscoveryDnsStale
  interval: 1m
  input_series:
  - series: consul_dns_stale_queries{job="discovery",instance="bad"}
    values: 0+5x30
  - series: consul_dns_stale_queries{job="discovery",instance="good"}
    values: 0x18 1x11
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryDnsStale",instance="bad"}'
      value: 1
- name: DiscoveryLogsDropped
  interval: 1m
  input_series:
  - series: consul_log_dropped_lines{job="discovery",instance="bad"}
    values: 0+5x30
  - series: consul_log_dropped_lines{job="discovery",instance="good"}
    values: 0x18 1x11
  promql_expr_test:
  - expr: count by (alertname, instance) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryLogsDropped",instance="bad"}'
      value: 1
- name: DiscoveryClientDiskFailing
  interval: 1m
  input_series:
  - series: consul_members_problems{job="discovery",datacenter="bad",problem="disk"}
    values: 1x30
  - series: consul_members_problems{job="discovery",datacenter="good",problem="disk"}
    values: 0x18 1x11
  promql_expr_test:
  - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryClientDiskFailing",datacenter="bad"}'
      value: 1
- name: DiscoverySecondClaimant
  interval: 1m
  input_series:
  - series: consul_health_service_claimants{job="discovery",datacenter="bad",service="db"}
    values: 1x10 2x19
  - series: consul_health_service_claimants{job="discovery",datacenter="good",service="db"}
    values: 1x19 2 1x9
  promql_expr_test:
  - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoverySecondClaimant",datacenter="bad"}'
      value: 1
- name: DiscoveryRegistrationRejected
  interval: 1m
  input_series:
  - series: consul_members_problems{job="discovery",datacenter="bad",problem="sync"}
    values: 1x30
  - series: consul_members_problems{job="discovery",datacenter="good",problem="sync"}
    values: 0x15 1x14
  promql_expr_test:
  - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryRegistrationRejected",datacenter="bad"}'
      value: 1
- name: DiscoveryExternalCheckFrozen
  interval: 1m
  input_series:
  - series: consul_external_checks_frozen{job="discovery",datacenter="bad",external_node="db-1",check="port"}
    values: 1x30
  - series: consul_external_checks_frozen{job="discovery",datacenter="good",external_node="db-1",check="port"}
    values: _x17 1x12
  promql_expr_test:
  - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryExternalCheckFrozen",datacenter="bad"}'
      value: 1
- name: DiscoveryManyNodesFailed
  interval: 1m
  input_series:
  - series: consul_members_failed_clients{job="discovery",instance="bad",datacenter="bad"}
    values: 5x10 25x19
  - series: consul_members_clients{job="discovery",instance="bad"}
    values: 80x30
  - series: consul_server_isLeader{job="discovery",instance="bad"}
    values: 1x30
  - series: consul_members_failed_clients{job="discovery",instance="old",datacenter="old"}
    values: 50x30
  - series: consul_members_clients{job="discovery",instance="old"}
    values: 50x30
  - series: consul_server_isLeader{job="discovery",instance="old"}
    values: 1x30
  - series: consul_members_failed_clients{job="discovery",instance="few",datacenter="few"}
    values: 0x10 19x19
  - series: consul_members_clients{job="discovery",instance="few"}
    values: 81x30
  - series: consul_server_isLeader{job="discovery",instance="few"}
    values: 1x30
  - series: consul_members_failed_clients{job="discovery",instance="follower",datacenter="follower"}
    values: 0x10 100x19
  - series: consul_members_clients{job="discovery",instance="follower"}
    values: 0x30
  - series: consul_server_isLeader{job="discovery",instance="follower"}
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, datacenter) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryManyNodesFailed",datacenter="bad"}'
      value: 1
# The token may read services only in dc2.
- name: DiscoveryServicesHidden
  interval: 1m
  input_series:
  - series: consul_health_services_omitted{job="discovery",instance="s1",datacenter="dc1"}
    values: 0x30
  - series: consul_health_service_down{job="discovery",instance="t1",datacenter="dc2",service="good"}
    values: 0x30
  - series: consul_health_services_omitted{job="discovery",instance="t1",datacenter="dc2"}
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, datacenter, service) (ALERTS{alertstate="firing",severity!="none"})
    eval_time: 20m
    exp_samples:
    - labels: '{alertname="DiscoveryServicesHidden",datacenter="dc1"}'
      value: 1
