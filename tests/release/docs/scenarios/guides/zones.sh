clients="10.0.0.5 10.0.0.6" start_cluster
echo 'node_meta { zone = "b" }' | ssh root@10.0.0.6 'cat >/etc/discovery/zone.hcl && systemctl reload discovery'
ssh root@10.0.0.6 "discovery services register -name=web -port=8080 -meta=prefer_zone=true -token=$CONSUL_HTTP_TOKEN"
lookup() { dig @127.0.0.1 -p 8600 +short web.service.consul; }
#: after ## Enable the preference
discovery maint -enable -service=web
retry 'test "$(lookup)" = 10.0.0.6'
discovery maint -disable -service=web
retry 'test "$(lookup)" = 10.0.0.5'
#: after ## Where the preference applies
count() { curl -fs -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "localhost:8500/v1/health/service/web$1" | jq length; }
test "$(count '') $(count '?prefer-zone')" = "2 1"
