# This file is yours: "discovery init" creates it once, and later changes only the addresses of the servers in it.
# Paths are relative to this file. To use a suggestion, remove the "#" before it, and send Prometheus SIGHUP.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# Alertmanager that receives the alerts.
#alerting: {alertmanagers: [{static_configs: [{targets: ["localhost:9093"]}]}]}

# Your own rules belong in a further file, such as site-alerts.yml.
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

# Instances with the tag "metrics", at http://ADDRESS:PORT/metrics. The filter omits sidecars, which inherit the tag.
# Each server lists them, and Prometheus scrapes each one once. Only the servers receive the token and the certificate.
- job_name: services
  # With honor_labels, a service could claim the job "discovery" and raise its alerts.
  honor_labels: false
  sample_limit: 20000
  body_size_limit: 20MB
  relabel_configs:
  - {source_labels: [__meta_consul_service], target_label: service}
  - {source_labels: [__meta_consul_node], target_label: node}
  http_sd_configs:
  - url: https://10.0.0.11:8501/v1/discovery/prometheus?tag=metrics&filter=Service.Kind!=%22connect-proxy%22
    refresh_interval: 30s
    authorization: {type: Bearer, credentials_file: discovery.token}
    tls_config: {ca_file: tls/ca.pem, cert_file: tls/agent.pem, key_file: tls/agent-key.pem}
  - url: https://10.0.0.12:8501/v1/discovery/prometheus?tag=metrics&filter=Service.Kind!=%22connect-proxy%22
    refresh_interval: 30s
    authorization: {type: Bearer, credentials_file: discovery.token}
    tls_config: {ca_file: tls/ca.pem, cert_file: tls/agent.pem, key_file: tls/agent-key.pem}
  - url: https://10.0.0.13:8501/v1/discovery/prometheus?tag=metrics&filter=Service.Kind!=%22connect-proxy%22
    refresh_interval: 30s
    authorization: {type: Bearer, credentials_file: discovery.token}
    tls_config: {ca_file: tls/ca.pem, cert_file: tls/agent.pem, key_file: tls/agent-key.pem}
