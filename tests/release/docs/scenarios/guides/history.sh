# The cluster starts with the configuration of the page.
#: after file site.hcl
server_hcl=$(<site.hcl) start_cluster
api() { curl -fsS -X PUT -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "localhost:8500/v1/$1" "${@:2}"; }
api agent/service/register -d '{"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}'
retry 'discovery history service web | grep service:web'
api 'agent/check/fail/service:web?note=connection+refused'
discovery acl token create -description=deploy -policy-name=global-management -format=json >deploy.json
accessor=$(jq -r .AccessorID deploy.json)
as_deploy() { CONSUL_HTTP_TOKEN=$(jq -r .SecretID deploy.json) "$@"; }
as_deploy api config -d '{"Kind": "service-defaults", "Name": "web", "Protocol": "http"}'
as_deploy discovery kv put config/pool 8
as_deploy discovery kv put config/pool 800
discovery kv put config/password leaked
discovery acl policy create -name=reader -rules='node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
reader=$(discovery acl token create -policy-name=reader -format=json | jq -r .SecretID)
#: instead $ discovery history service web
discovery history service -token="$reader" web
#: after ## Audit a leaked token
retry 'discovery history all -accessor="$accessor" | grep -A9 "Still exists" | grep "service-defaults web"'
#: instead $ discovery kv rollback
# A terminal would echo the reply.
discovery kv rollback config/pool <<<yes 2>&1 | sed 's/this version: /&yes\n/'
#: before $ discovery kv put config/password
retry 'discovery kv history config/password | grep leaked'
#: after ## Erase a secret from the history
retry 'discovery kv history config/password | grep found'
test "$(discovery kv history config/password | grep -c leaked)" = 0
