# Example configuration of Prometheus. The agents need telemetry.prometheus_retention_time, and a client_addr that it can reach.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [raft-alerts.yml, agent-alerts.yml]

scrape_configs:
- job_name: discovery
  metrics_path: /v1/agent/metrics
  params:
    format: [prometheus]
  # With access control lists, use a token with the permission agent:read.
  # authorization:
  #   credentials_file: /etc/prometheus/discovery.token
  static_configs:
  - targets: ["10.0.0.11:8500", "10.0.0.12:8500", "10.0.0.13:8500"]
