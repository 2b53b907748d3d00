start_cluster
cp prometheus/discovery.token .
#: after ## Scrape your services
prometheus --config.file=prometheus.yml --web.listen-address=127.0.0.1:9090 >prometheus.log 2>&1 &
labels='{"instance":"10.0.0.5:8080","job":"services","node":"app1","service":"web"}'
retry 'test "$(curl -s localhost:9090/api/v1/targets | jq -cS ".data.activeTargets[].labels")" = "$labels"'
#: after ## Troubleshoot
curl -si localhost:8500/v1/discovery/prometheus | grep '403 Forbidden'
