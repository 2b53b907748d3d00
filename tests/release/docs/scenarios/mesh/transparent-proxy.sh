PATH+=:/usr/sbin
ip netns add web
ip link add web type veth peer name eth0 netns web
ip address add 10.1.0.1/24 dev web
ip link set web up
ip -netns web -batch - <<END
address add 10.1.0.2/24 dev eth0
link set lo up
link set eth0 up
route add default via 10.1.0.1
END
write_file /etc/netns/web/resolv.conf 'nameserver 192.0.2.53'
useradd --system envoy
client_hcl='bind_addr = "10.0.0.5"  client_addr = "127.0.0.1 10.1.0.1"  ports { grpc = 8502 grpc_tls = -1 }' start_cluster
mkdir site && echo "hello from api" >site/index.html
start_in_background 'python -m http.server --bind 127.0.0.1 --directory site 8080'
echo 'service { name = "api" port = 8080 connect { sidecar_service {} } }' >api.hcl
discovery services register api.hcl
start_in_background 'discovery connect envoy -sidecar-for=api'
#: after ## Enable transparent mode
echo 'service { name = "web" address = "10.1.0.2" port = 8080 connect { sidecar_service {} } }' >web.hcl
discovery services register web.hcl
discovery acl token create -service-identity=web -format=json | jq -r .SecretID >web.token
discovery connect envoy -sidecar-for=web -token-file=web.token -grpc-addr=10.1.0.1:8502 -bootstrap >envoy.json
# The binary may be in a private directory.
as_envoy='setpriv --reuid=envoy --inh-caps=+dac_override --ambient-caps=+dac_override'
start_in_background "ip netns exec web $as_envoy $(command -v envoy) -c envoy.json --disable-hot-restart --concurrency 1"
#: before $ for path in
{
#: after $ for path in
} >claims
test "$(<claims)" = "service-defaults payments"
