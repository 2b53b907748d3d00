apiVersion: v1
kind: ConfigMap
metadata:
  name: discovery
data:
  agent.hcl: |
    datacenter  = "dc1"
    client_addr = "0.0.0.0"

    # The search domains of the pod complete these names in any namespace.
    retry_join = [
      "discovery-server-0.discovery-server",
      "discovery-server-1.discovery-server",
      "discovery-server-2.discovery-server",
    ]
    retry_interval = "5s"

    telemetry {
      prometheus_retention_time = "60s"
    }
