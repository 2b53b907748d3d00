build_package
#: after ## Verify the cluster
has_voters server1 server2 server3
call_api 10.0.0.2 agent/self | jq -e '.Stats.serf_lan.encrypted == "true"'
https -X PUT "$CONSUL_HTTP_ADDR/v1/kv/without-token" | grep 'Permission denied'
if curl --cacert "$CONSUL_CACERT" "$CONSUL_HTTP_ADDR/v1/status/leader"; then exit 1; fi
#: after ## Open the web UI
ssh root@10.0.0.1 curl -fsS -o /dev/null localhost:8500/ui/
#: after ## Change the configuration
retry 'discovery catalog nodes -node-meta=rack=r7 | grep app1'
#: after ## Next steps
add_web_service 10.0.0.2
retry 'ssh root@10.0.0.5 dig @127.0.0.1 -p 8600 +short web.service.consul | grep -x 10.0.0.2'
