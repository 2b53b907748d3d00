hold='performance { rpc_hold_timeout = "1s" }'
servers="10.0.0.1 10.0.0.2 10.0.0.3" server_hcl=$hold client_hcl=$hold start_cluster
request() { curl -fsS -o /dev/null -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "localhost:8500/v1/$1" "${@:2}"; }
resolve() { dig @127.0.0.1 -p 8600 +short web.service.consul | grep -x 10.0.0.5; }
#: after ## What happens when quorum is lost
discovery services register -name=web -port=8080
retry resolve
request 'health/service/web?cached'
ssh root@10.0.0.1 systemctl stop discovery
ssh root@10.0.0.2 systemctl stop discovery
retry '! request catalog/nodes'
retry '! request kv/key -X PUT'
retry 'request catalog/nodes?stale'
request 'health/service/web?cached'
retry resolve
ssh root@10.0.0.3 systemctl stop discovery
retry '! request catalog/nodes?stale'
request 'health/service/web?cached'
retry resolve
dig @127.0.0.1 -p 8600 other.service.consul | grep SERVFAIL
