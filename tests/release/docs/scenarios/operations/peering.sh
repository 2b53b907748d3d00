# Run by tests/release/docs/test_peering.py
# The client agent on app1 belongs to the cluster that the page calls "east" or "new". The other cluster runs on 10.0.0.2.
client_hcl='ports { grpc = 8502 grpc_tls = -1 }' start_cluster
in_west() { (. west/operator/env.sh && "$@"); }
#: before ## Connect two clusters
mkdir west && cd west
discovery init -dc=west 10.0.0.2 >init.log
#: after file site.hcl
cp site.hcl 10.0.0.2/
start_agent 10.0.0.2 10.0.0.2
cd ..
retry 'in_west discovery services register -name=api -address=10.0.0.7 -port=8080'
#: before $ token=$(discovery peering
token=$(. west/operator/env.sh
#: after $ token=$(discovery peering
echo "$token")
#: before $ discovery services export
(. west/operator/env.sh
#: after $ discovery services export
)
#: after ## Delete a peering
retry 'in_west discovery peering read -name=east | grep TERMINATED'
retry 'test -z "$(dig @127.0.0.1 -p 8600 +short api.service.west.peer.consul)"'
in_west discovery peering delete -name=east
#: before ## Migrate from Consul
start_in_background "ssh root@10.0.0.2 $(command -v consul) agent -server -bootstrap -data-dir=/var/lib/consul \
    -datacenter=old -bind=10.0.0.2 -client=10.0.0.2"
consul() { CONSUL_HTTP_ADDR=10.0.0.2:8500 CONSUL_HTTP_TOKEN= command consul "$@"; }
wait_for_consul_dns() { retry "test \"\$(dig @10.0.0.2 -p 8600 +short $1)\" = $2"; }
retry 'consul peering generate-token -name=new'
consul services register -name=api -address=10.0.0.7 -port=8080
# A new Consul server needs a few seconds to get its peering certificate.
trust_domain=$(curl -fsS 10.0.0.2:8500/v1/connect/ca/roots | jq -r .TrustDomain)
retry "openssl s_client -connect 10.0.0.2:8503 -servername server.old.peering.$trust_domain </dev/null"
#: after $ curl -fsS
sed s/old/new/ exports.hcl | consul config write -
sed s/old/new/ query.json | curl -fsS 10.0.0.2:8500/v1/query -d @-
wait_for_consul_dns api.query.consul 10.0.0.7
#: before $ consul services deregister
wait_for_consul_dns api.service.new.peer.consul 10.0.1.7
#: after $ consul services deregister
wait_for_consul_dns api.query.consul 10.0.1.7
#: after ## Migrate from Consul
retry 'test "$(dig @127.0.0.1 -p 8600 +short api.query.consul)" = 10.0.1.7'
