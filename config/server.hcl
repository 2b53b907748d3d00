# Do not edit: "discovery init" replaces this file. Your settings belong in site.hcl, which overrides it.
# Server. The servers replicate the catalog and the KV store, and need a quorum to work.
# Start:  discovery agent -config-dir /etc/discovery
# Local applications use localhost: HTTP on port 8500, DNS on port 8600.

datacenter = "dc1"
domain     = "consul"
data_dir   = "/var/lib/discovery"
retry_join = ["10.0.0.11", "10.0.0.12", "10.0.0.13"]

# Address for other agents. GetRouteIP selects the one from which this machine reaches the servers.
bind_addr = "{{ GetRouteIP }}"

# All TLS connections need a certificate from the cluster's CA on both sides.
tls {
  defaults {
    ca_file                = "/etc/discovery/tls/ca.pem"
    cert_file              = "/etc/discovery/tls/agent.pem"
    key_file               = "/etc/discovery/tls/agent-key.pem"
    verify_incoming        = true
    verify_outgoing        = true
    verify_server_hostname = true
  }
}

# Requests need a token with a rule that allows them.
acl {
  enabled        = true
  default_policy = "deny"

  # A token from "discovery acl set-agent-token" survives restarts, until that token changes in these files.
  enable_token_persistence = true
}

# Metrics for Prometheus at /v1/agent/metrics?format=prometheus.
telemetry {
  prometheus_retention_time = "60s"
  disable_hostname          = true
}

# Count the lookups of services, for "discovery callers".
callers {
  enabled = true
}

# The servers elect the first leader when this number of them has joined.
server           = true
bootstrap_expect = 3

# The servers detect a failed leader within about a second.
performance {
  raft_multiplier = 1
}

# HTTPS for operators, their browsers and Prometheus.
addresses {
  https = "0.0.0.0"
}
ports {
  https = 8501
}
ui_config {
  enabled = true
}

# Snapshots of the last two days.
backup {
  directory = "/var/lib/discovery/backups"
  interval  = "1h"
  retain    = 48
}

# If the instances do not fit into a UDP response, tell the DNS client to retry over TCP.
dns_config {
  enable_truncate = true
}

# Changes of checks and registrations.
history {
  retention = "30d"
}
