# Meaning of each alert in monitoring/*-alerts.yml and what to do about it, by topic. Links are relative to docs/reference/.

Services and nodes:
  DiscoveryServiceDown:
    meaning: A service has no healthy instances. The alert doesn't fire if all instances are in maintenance mode.
    action: Run `discovery status NAME` to see which checks are failing.
  DiscoveryServiceGone:
    meaning: The last instance of a service was deregistered. The alert resolves on its own after an hour.
    action: Start the service again. If some services come and go by design, silence the alert for their names.
  DiscoverySecondClaimant:
    meaning: More than one instance of an exclusive service is healthy. Lookups return only the holder, but two database primaries may both accept writes.
    action: Run `discovery status NAME` to see the holder, and demote or stop the others. If all your standbys pass their checks by design, silence the alert for that service.
  DiscoveryRegistrationRejected:
    meaning: The servers keep rejecting an agent's node, service or check, often because its token is gone.
    action: Find the nodes with `discovery status`, and run `discovery doctor` there.
  DiscoveryExternalCheckFrozen:
    meaning: No agent runs an external check or can store its result, so a dead instance would stay in DNS.
    action: Run `discovery status`, which shows the cause.
  DiscoveryServicesOmitted:
    meaning: Some services have no health metrics, because there are more than 2,000 services or their names are too long. `DiscoveryServiceGone` can't fire in this state.
    action: Look for unwanted registrations with `discovery catalog services`.
  DiscoveryServicesHidden:
    meaning: Prometheus can't see any services, so it can't alert you when one goes down.
    action: Grant `service:read` and `node:read` to the Prometheus token.
  DiscoveryManyNodesFailed:
    meaning: At least 20% of the clients, and at least two, have failed in the last 15 minutes.
    action: List them with `discovery members -status=failed` and look for a common cause, such as a zone outage or a firewall change. Before a planned scale-in, run `discovery leave` on the machines.

Servers and Raft:
  RaftNoLeader:
    meaning: A server hasn't heard from a leader for more than five seconds.
    action: Start the servers listed in its `no quorum` log line. If a majority is permanently lost, [recover from quorum loss](../operations/disaster-recovery.md#recover-from-quorum-loss).
  RaftLeaderElection:
    meaning: A server won a leader election in the last five minutes.
    action: This is expected after a restart. Otherwise, check the previous leader's log.
  RaftHighCommitLatency:
    meaning: More than 1% of the commits in the last two minutes took longer than 100 ms.
    action: Compare the leader's disk latency with the replication latency on the dashboard.
  RaftLogReplicationLag:
    meaning: Followers take more than 50 ms on average to acknowledge log entries.
    action: Check the followers' disks and the network between the servers.
  DiscoveryCommitsStalled:
    meaning: The leader isn't committing writes, even though its followers respond.
    action: Run `discovery doctor`, and check the disks and logs of the followers that it reports.
  DiscoveryStateDiffers:
    meaning: Servers hold different data at the same Raft index.
    action: Run `discovery operator state compare`. It identifies the server and prints the repair command.
  DiscoveryServerUnhealthy:
    meaning: A server has failed or [is lagging](../operations/troubleshooting.md#a-server-is-lagging) behind the leader.
    action: Find it with `discovery operator autopilot state`, and check its log.
  DiscoveryNoFailureTolerance:
    meaning: The cluster will lose quorum if one more server fails.
    action: Restart or [add servers](../operations/servers.md) until at least three voters are healthy.
  DiscoveryBackupFailing:
    meaning: The last scheduled backup, or the command that runs after it, failed.
    action: Check the server's log, the backup directory and the `backup.args` command.
  DiscoveryBackupOverdue:
    meaning: A scheduled backup is more than 15 minutes late.
    action: Make sure that the server has a leader, and check its log.

Memory, disk and CPU:
  DiscoveryMemoryLow:
    meaning: An agent is using at least 70% of its memory limit. At this level, a server rejects new xDS streams and imports.
    action: Delete data, or add memory to all servers.
  DiscoveryMemoryFull:
    meaning: A server is so low on memory that it rejects new data.
    action: Delete data, or add memory to all servers. The alert lists the largest memory consumers.
  DiscoveryDiskFilling:
    meaning: A server has less than 1 GiB of free disk space.
    action: Free up space on the disk that holds `data_dir`, or grow the disk.
  DiscoveryDiskFull:
    meaning: A server is rejecting writes because its disk is almost full.
    action: Free up disk space. The server then recovers on its own.
    warning: Never delete files in `data_dir` to free up space. You could lose committed data.
  DiscoveryDiskSlow:
    meaning: The leader's disk writes take more than 50 ms on average.
    action: Move `data_dir` to an SSD that isn't shared with other busy workloads.
  DiscoveryClientDiskFailing:
    meaning: A client can't write to its data directory.
    action: Check whether its disk is full or unresponsive. Affected clients report the `disk` problem.
  DiscoveryAgentOverloaded:
    meaning: The agent's event loop lags by more than 50 ms on average.
    action: Check CPU usage and swapping. Use `discovery monitor -log-level=debug` to find busy clients.
  DiscoveryAgentSaturated:
    meaning: Requests are queuing at the agent more than 80% of the time.
    action: Find the client and endpoint responsible in the `consul_runtime_busy_client` metric, or on the web UI's Cluster page.
  DiscoveryDescriptorsLow:
    meaning: The agent is using more than 80% of its file descriptors.
    action: Raise the open file limit, or find the client that is leaking connections.

Agents:
  DiscoveryAgentDown:
    meaning: Prometheus can't scrape the agent.
    action: Start the agent. If it is already running, check the address and token in the scrape job.
  DiscoveryAgentRestarting:
    meaning: The agent has restarted more than twice in 15 minutes.
    action: Read the last log lines before a restart, and check whether the agent ran out of memory.
  DiscoveryRequestsFailing:
    meaning: A client gets no response from the servers, or more than 5% of a scraped client's requests fail.
    action: Check the client's log, its tokens and its connection to port 8300. Affected clients report the `rpc` problem.
  DiscoveryRequestsLimited:
    meaning: Clients are hitting a rate limit or a connection limit.
    action: Find the client in the agent's log. Fix it, or raise the value in the `limits` block and reload.
  DiscoveryGossipDegraded:
    meaning: The agent's gossip probes often go unanswered.
    action: Check the machine's load, and make sure that port 8301 is open for both UDP and TCP.
  DiscoveryLogsDropped:
    meaning: An agent is dropping log lines or audit records.
    action: Check its log collector and the disk that holds its log files. Affected clients report the `logs` problem.
  DiscoveryHistoryStopped:
    meaning: The agent can't record history.
    action: Check the agent's log, its free disk space, the `history.db` file and the history token.

DNS:
  DiscoveryDnsTokenDenied:
    meaning: DNS lookups are failing because the DNS token can't read any service or any node.
    action: Grant `service:read` and `node:read` to the token in `acl.tokens.dns`, then verify with `discovery doctor`.
  DiscoveryDnsFailing:
    meaning: DNS lookups keep returning SERVFAIL.
    action: Search the agent's log for `DNS lookup failed`. Affected clients report the `dns` problem.
  DiscoveryDnsStale:
    meaning: An agent is serving [stale DNS responses](../concepts/consistency-and-outages.md), which can include failed instances.
    action: Run `discovery doctor` on that machine. Affected clients report the `stale` problem.

Certificates and tokens:
  DiscoveryCertificateExpiring:
    meaning: A certificate used by an agent or by Prometheus expires within 30 days. The `file` label says which one.
    action: Run `discovery tls cert renew` to [renew the certificate](../operations/rotate-credentials.md#renew-certificates). If it is the CA certificate, [rotate the CA](../operations/rotate-credentials.md#rotate-the-ca).
  DiscoveryTokenExpiring:
    meaning: An ACL token expires within 30 days.
    action: Find it with `discovery acl token list`. Switch its users to a new token, then delete the old one.

Federation and peering:
  DiscoveryPrimaryReplaced:
    meaning: The primary datacenter is now a different or empty cluster, so this datacenter has stopped replicating from it.
    action: Run `discovery operator replication status` in the secondary datacenter to see your options. You can restore a backup in the primary, or accept the new primary.
  DiscoveryReplicationBehind:
    meaning: A secondary datacenter hasn't replicated one kind of data for five minutes.
    action: Run `discovery operator replication status` in that datacenter to see the error.
  DiscoveryPeerSilent:
    meaning: A cluster peer has sent nothing for more than a minute. Its imported instances keep their last known health, which may be out of date.
    action: Run `discovery doctor` in both clusters.

Service mesh:
  DiscoveryMeshRootExpiring:
    meaning: The mesh CA's root certificate expires within 30 days.
    action: Rotate the [mesh CA](../mesh/ca.md) in the primary datacenter.
  DiscoveryMeshIntermediateOverdue:
    meaning: A secondary datacenter can't renew its intermediate certificate.
    action: Check the leader's log for the cause. Verify the connection to the primary datacenter and the replication token.
  DiscoveryBootstrapEntryMissing:
    meaning: An entry in a server's `config_entries.bootstrap` doesn't exist, so its deny rules aren't enforced.
    action: Search the leader's log for `config entry not created`, correct the entry, and reload the servers. If you deleted it, remove it from the configuration too.
  DiscoveryMeshLeafOverdue:
    meaning: An agent can't renew a service's leaf certificate.
    action: Check the agent's log for the cause, then the servers, the service's token and the CA's `CSRMaxPerSecond` limit.
  DiscoveryProxyStreamsHigh:
    meaning: A server is using more than 80% of its xDS stream limit.
    action: Make sure that the other servers could take over its proxies. If they can't, raise `limits.xds_max_streams`.

Ranges:
  DiscoveryRangeUnavailable:
    meaning: A range has no leader, so its keys are unavailable.
    action: Start the servers that `discovery range list` shows for the range. If they are permanently lost, run `discovery range recover -all`, which can lose writes.
  DiscoveryRangeUnhealthy:
    meaning: A range replica has failed or is lagging behind its leader.
    action: Find it with `discovery range list`. Start its server, or add a server to host a replacement.
  DiscoveryRangeFilling:
    meaning: A ranged prefix has reached 90% of its size limit.
    action: Delete keys, or raise the limit with `discovery range update`.

Alerting pipeline:
  DiscoveryWatchdog:
    meaning: This alert always fires, to prove that Prometheus and Alertmanager are delivering alerts.
    action: Route it to a heartbeat monitor that notifies you when it stops arriving.
  DiscoveryJobMissing:
    meaning: Prometheus has no targets in the `discovery` job, so none of the other alerts can fire.
    action: Name the agents' scrape job `discovery`, or change the job name in the rule files.
