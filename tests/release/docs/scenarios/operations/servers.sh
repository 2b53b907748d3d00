build_package
start_servers
start_client
#: before ## Replace a failed server
power_off 10.0.0.1
retry 'discovery kv put app/color green'
# From now on, connections fail at once, which saves three seconds in each command.
ssh root@10.0.0.1 ip link set eth0 up
#: after ## Remove a server
has_voters server2 server3 server4
wait_until_healthy
test "$(call_api 10.0.0.4 'kv/app/color?raw&stale')" = green
if discovery members | grep server1; then exit 1; fi
#: after ## Update the other agents
ssh root@10.0.0.5 grep -F "'retry_join = [\"10.0.0.2\", \"10.0.0.3\", \"10.0.0.4\"]'" /etc/discovery/client.hcl
#: after file 10.0.0.2/site.hcl
copy_files 10.0.0.2
ssh root@10.0.0.2 discovery validate /etc/discovery
#: after ## Use redundancy zones
discovery operator autopilot get-config | grep 'RedundancyZoneTag = "zone"'
