# Run by tests/release/docs/test_credentials.py
# test_twelve_years.py and test_running_a_cluster.py run some sections too, on clusters of their own.
server_hcl='performance { raft_multiplier = 5 }' start_servers
start_client
#: after ## Before you start
# A person takes longer to paste the next step than an agent takes to reload. A script has to wait.
eval "copy_and_$(declare -f distribute)"
distribute() {
    copy_and_distribute
    for host in $servers $clients; do
        sed -n 's/.*agent_recovery = "\(.*\)"/\1/p' "$host/secrets.hcl" >"$scratch/token"
        retry 'ssh "root@$host" discovery reload -token-file=/dev/stdin <"$scratch/token"'
    done
}
#: before ## Renew certificates
cp operator/tls/agent.pem "$scratch/former.pem"
#: after ## Renew certificates
if cmp operator/tls/agent.pem "$scratch/former.pem"; then exit 1; fi
#: after ## After rotating tokens
wait_until_healthy 10.0.0.1
for host in 10.0.0.2 10.0.0.3; do
    ssh root@$host systemctl restart discovery
    wait_until_healthy $host
done
#: before ## Revoke a leaked token
discovery acl policy create -name=shop -rules='key_prefix "shop/" { policy = "write" } session_prefix "" { policy = "write" }'
discovery acl token create -service-identity=shop -policy-name=shop -format=json | jq -r .SecretID >leaked.token
attack() { ssh root@$clients curl -fsSX PUT -H "'X-Consul-Token: $(<leaked.token)'" "localhost:8500/v1/$1"; }
ssh root@$clients discovery services register -token="$(<leaked.token)" -name=shop -id=evil -address=192.0.2.6 -port=80
attack "kv/shop/leader?acquire=$(attack session/create | jq -r .ID)"
retry 'discovery history objects -kind=session | grep created'
retry 'discovery history service shop | grep evil'
#: after ## Revoke a leaked token
discovery history all -accessor="$leaked" | tee report
grep 'session .*; on app1, locks shop/leader' report
put() { https --fail -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT "$CONSUL_HTTP_ADDR$1" -d "${2:-}"; }
eval "$(grep -E '^    (discovery|PUT) ' report | sed 's/^    PUT/put/')"
discovery history all -accessor="$leaked" | tee report
grep 'Nothing that the history attributes to the token still exists' report
