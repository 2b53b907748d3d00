# Do not edit: "discovery init" replaces this file. Your settings belong in site.hcl, which overrides it.
# Client agent for a machine that runs services. It registers them, and forwards requests to the servers.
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

# Allow script checks, but only if they are defined in the files of this directory.
enable_local_script_checks = true

# Keep the services of this machine in the catalog while the agent restarts. To decommission the machine, see "init -retire".
leave_on_terminate = false

dns_config {
  # While no server responds, return the last known instances, up to this age. By default, DNS returns an error (SERVFAIL).
  serve_stale_for = "72h"

  # If the instances do not fit into a UDP response, tell the DNS client to retry over TCP.
  enable_truncate = true
}
