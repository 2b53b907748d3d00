start_cluster
has_result() { curl -fs localhost:9090/api/v1/query --data-urlencode "query=$1" | jq -e '.data.result | length == 1'; }
has_rule_groups() { curl -fs localhost:9090/api/v1/rules | jq -e ".data.groups | length == $1"; }
promtool check config prometheus/prometheus.yml
sed -i 's/_interval: 15s/_interval: 1s/' prometheus/prometheus.yml
discovery services register -name=web -port=8080
curl -fs -X PUT -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/agent/check/register \
    -d '{"Name": "web", "ServiceID": "web", "TTL": "1h"}'
#: background $ prometheus
retry 'has_result "up{instance=\"10.0.0.1:8501\"} == 1 and on (instance) process_resident_memory_bytes"'
has_rule_groups 2
#: after ## Send alerts to Alertmanager
retry 'has_result "ALERTS{alertname=\"DiscoveryWatchdog\"}"'
#: after ## Alert when a service is down
kill -HUP "$(pgrep -x prometheus)"
retry 'has_rule_groups 3'
retry 'has_result "ALERTS{alertname=\"DiscoveryServiceDown\", service=\"web\"}"'
retry 'has_result "ALERTS{alertname=\"WebHasFewerThanTwoInstances\"}"'
#: after ## Metrics to watch
for metric in raft_leader_last_contact_seconds consul_autopilot_failure_tolerance consul_raft_leader_dispatchLog \
    consul_runtime_loop_lag consul_runtime_memory_{used,limit}_bytes consul_health_service_down; do
    retry "has_result 'count($metric)'"
done
#: after ## Send metrics to Datadog
timeout 30 python - <<'END'
import socket

collector = socket.socket(type=socket.SOCK_DGRAM)
collector.bind(("127.0.0.1", 8125))
assert b"env:production" in collector.recv(65536)
END
#: after ## Profile an agent
echo 'enable_debug = true' >/etc/discovery/debug.hcl
discovery reload
curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -o cpu.pprof 'localhost:8500/debug/pprof/profile?seconds=1'
