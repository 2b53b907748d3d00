# In a terminal, curl shows no progress meter.
echo no-progress-meter >~/.curlrc
start_cluster
acquire() { curl -sX PUT -H "$auth" "localhost:8500/v1/kv/locks/leader?acquire=$1"; }
#: after file locks.hcl
retry 'dig @127.0.0.1 -p 8600 +short app1.node.consul | grep .'
discovery acl policy create -name=locks -rules=@locks.hcl
CONSUL_HTTP_TOKEN=$(discovery acl token create -policy-name=locks -format=json | jq -r .SecretID)
#: before ## Release a stuck lock
rival=$(curl -sX PUT -H "$auth" localhost:8500/v1/session/create | jq -r .ID)
test "$(acquire "$session")" = true
test "$(acquire "$rival")" = false
#: after ## Release a stuck lock
curl -s -H "$auth" localhost:8500/v1/kv/locks/leader | jq -e '.[0].Session == null'
test "$(acquire "$rival")" = false
