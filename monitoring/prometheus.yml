# Configuration of Prometheus. "discovery init" writes it, with the alert rules, token and certificates that it names.
# Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: ["*-alerts.yml"]

scrape_configs:
- job_name: discovery
  scheme: https
  metrics_path: /v1/agent/metrics
  params:
    format: [prometheus]
  authorization:
    credentials_file: discovery.token
  tls_config:
    ca_file: tls/ca.pem
    cert_file: tls/agent.pem
    key_file: tls/agent-key.pem
  static_configs:
  - targets: ["10.0.0.11:8501", "10.0.0.12:8501", "10.0.0.13:8501"]
