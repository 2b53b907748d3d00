# One Consul server on this machine. test_back_to_consul.py runs the steps of "Return to Consul" with a larger cluster.
write_file /etc/consul.d/server.hcl '
server               = true
bootstrap_expect     = 1
bind_addr            = "127.0.0.1"
disable_update_check = true
performance { raft_multiplier = 1 }
'
consul agent -config-dir=/etc/consul.d -data-dir=consul-data >consul.log &
consul_pid=$!
retry 'consul kv put app/color blue'
for number in {1..11}; do echo "{\"key\": \"sample/$number\"}"; done | jq -s . | consul kv import -
consul snapshot save consul.snap
#: instead $ discovery migrate consul -dry-run
discovery migrate consul -dry-run -config-dir=/etc/consul.d -data-dir=/var/lib/discovery -writers-stopped
#: instead $ discovery migrate consul -config-dir
discovery migrate consul -config-dir=/etc/consul.d -data-dir=/var/lib/discovery \
    -stop-command="kill $consul_pid" -writers-stopped -yes
test "$(consul kv get app/color)" = blue
#: before ## Migrate from a snapshot
discovery kv delete app/color
#: after ## Migrate from a snapshot
test "$(discovery kv get app/color)" = blue
#: after ## Return to Consul
discovery kv put app/color green
discovery snapshot save last.snap
discovery leave
discovery snapshot export -format=consul -release="$(consul version | sed -n 's/^Consul v//p')" last.snap for-consul.snap
retry '! consul info'
consul agent -config-dir=/etc/consul.d -data-dir=consul-data-2 >consul-2.log &
retry 'consul snapshot restore for-consul.snap'
test "$(consul kv get app/color)" = green
