# Run by tests/release/docs/test_running_a_cluster.py
build_package
start_servers
start_client
add_web_service 10.0.0.2
discovery kv put app/color blue
discovery snapshot save backup.snap
#: before ## Before you start
# The reader begins in a new shell.
unset servers clients host DISCOVERY_SERVERS "${!CONSUL_@}"
#: before ## Recover from quorum loss
discovery kv put app/color green
retry 'test "$(call_api 10.0.0.1 "kv/app/color?raw&stale")" = green'
power_off 10.0.0.2 10.0.0.3
#: before $ discovery range recover
has_voters server1
test "$(discovery kv get app/color)" = green
discovery kv put app/recovered yes
#: before $ for host in 10.0.0.2 10.0.0.3
reinstall 10.0.0.2 10.0.0.3
#: after ## Recover from quorum loss
has_voters server1 server2 server3
retry 'is_passing_at_client web'
#: before ## Restore after a total loss
for host in 10.0.0.{1,2,3}; do ssh root@$host 'systemctl stop discovery && rm -r /var/lib/discovery/raft'; done
#: after ## Restore after a total loss
ssh root@10.0.0.1 'ls /var/lib/discovery-old.*/backups/*'
test "$(discovery kv get app/color)" = blue
retry 'has_voters server1 server2 server3'
# The backup has the service on a node with the server's former ID.
node_id=$(call_api 10.0.0.2 agent/self | jq .Config.NodeID)
retry 'call_api 10.0.0.2 "health/service/web?passing" | jq -e "map(.Node.ID) == [$node_id]"'
retry 'is_passing_at_client web'
#: before ## Use new server addresses
power_off 10.0.0.1 10.0.0.2 10.0.0.3
reinstall 10.0.0.1 10.0.0.2
#: after ## Use new server addresses
for host in 10.0.0.{1,2,4}; do start_agent $host $host; done
wait_until_healthy
discovery snapshot restore backup.snap
retry 'has_voters server1 server2 server4'
retry 'is_passing_at_client web'
