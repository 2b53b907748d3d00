# The life of a cluster with an offline root and an intermediate CA, while the client agents look up a service.
offline=$(mktemp -d -p "$scratch")
openssl req -x509 -newkey rsa:2048 -nodes -subj '/CN=Example root' -days 3650 -keyout "$offline/key.pem" -out root.pem
create_intermediate() {
    openssl req -x509 -nodes -subj "/CN=Example $1" -days 400 -CA root.pem -CAkey "$offline/key.pem" \
        -keyout "$1-key.pem" -out "$1.pem" "${@:2}"
}
create_intermediate intermediate -newkey rsa:2048
create_intermediate new-intermediate -newkey ec -pkeyopt ec_paramgen_curve:P-256
rm -r "$offline"
eval "copy_and_$(sed -n '/^distribute() {/,/^}/p' "$repository/docs/operations/rotate-credentials.md")"
distribute() {
    copy_and_distribute
    sh operator/copy.sh client root@10.0.0.5 /etc/discovery
    ssh root@10.0.0.5 'chgrp -R discovery /etc/discovery && chmod -R g=rX,o= /etc/discovery'
    for host in $servers; do retry "presents_own_certificate $host"; done
}
presents_own_certificate() {
    { openssl s_client -connect "$1:8501" -cert operator/tls/agent.pem -key operator/tls/agent-key.pem </dev/null || true; } |
        openssl x509 | cmp - <(openssl x509 -in "$1/tls/agent.pem")
}
# DNS could return a stale result, so there is also a read that needs the leader.
look_up() {
    local found
    found=$(ssh "root@$1" dig @127.0.0.1 -p 8600 consul.service.consul) && [[ $found =~ A.10\.0\.0\.[1-4] ]] &&
        found=$(ssh "root@$1" curl -sS -H "'X-Consul-Token: $CONSUL_HTTP_TOKEN'" \
            "'localhost:8500/v1/health/service/consul?consistent'") && [[ $found = *'"Service":"consul"'* ]] && return
    echo "$(date +%T): $found"
    return 1
}
start_lookups() {
    retry "look_up $1"
    touch "$scratch/repeat"
    (
        set +x
        while test -e "$scratch/repeat"; do look_up "$1" && sleep 0.2 || exit 1; done
    ) >>lookups.log 2>&1 &
    lookups=$!
}
stop_lookups() {
    rm "$scratch/repeat"
    wait $lookups
}
#: after $ cat intermediate.pem
servers="10.0.0.1 10.0.0.2 10.0.0.3"
server_hcl='auto_encrypt { allow_tls = true }' start_cluster
start_lookups 10.0.0.5
#: after $ discovery init -overwrite
servers+=" 10.0.0.4" clients=10.0.0.6
cp 10.0.0.1/site.hcl 10.0.0.4/
for host in 10.0.0.4 10.0.0.6; do start_agent $host $host; done
retry 'has_voters server1 server2 server3 server4'
retry 'discovery catalog nodes | grep app2'
#: after ## Use your own CA
for file in */tls/agent.pem /etc/discovery/tls/agent.pem; do openssl x509 -noout -issuer -in "$file" | grep new-intermediate; done
for file in */tls/ca.pem /etc/discovery/tls/ca.pem; do cmp root.pem "$file"; done
for host in $servers $clients; do
    ssh root@$host systemctl restart discovery
    if [ $host != $clients ]; then (. operator/env.sh && wait_until_healthy $host); fi
done
stop_lookups
start_lookups 10.0.0.6
ssh root@10.0.0.5 systemctl restart discovery
retry 'discovery kv put app/color red'
stop_lookups
if grep 'may reject' 10.*.log; then exit 1; fi
#: after ## Distribute client certificates
retry 'grep "certificate issued" 10.0.0.5.log'
retry 'discovery kv put app/color blue'
cp client/site.hcl /etc/discovery/site.hcl
