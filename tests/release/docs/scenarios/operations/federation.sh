# Run by tests/release/docs/test_datacenters.py
build_package
start_servers
web_token=$(discovery acl token create -service-identity=web -format=json | jq -r .SecretID)
discovery intention create -deny web db
discovery intention create -allow web pay
discovery kv put site first

# Usage: expect_copies SERVICE. Expect that dc2 has the token and the intention, and signs a certificate for a new service.
expect_copies() {
    retry 'call_api 10.0.0.7 acl/token/self "$web_token"'
    retry 'call_api 10.0.0.7 connect/intentions | grep deny'
    retry "call_api 10.0.0.7 agent/connect/ca/leaf/$1"
}
#: after ## Add a datacenter
expect_copies a
call_api 10.0.0.7 'catalog/nodes?dc=dc1' | jq -e 'length == 3'
#: before ## Query another datacenter
(. operator_dc2/env.sh && wait_until_healthy && add_web_service 10.0.0.7)
#: after ## Monitor replication
retry 'discovery operator replication status -datacenter=dc2'
#: after ## Restore the primary datacenter
cp dc1.snap backup.snap
for host in $servers; do ssh root@$host 'systemctl stop discovery && rm -r /var/lib/discovery/*'; done
restore_after_total_loss
new_token=$(discovery acl token create -service-identity=new -format=json | jq -r .SecretID)
retry 'call_api 10.0.0.7 acl/token/self "$new_token"'
expect_copies b
#: before ## Promote a secondary datacenter
power_off $servers
#: before $ for name in
wait_until_healthy 10.0.0.6
for host in 10.0.0.7 10.0.0.8; do
    copy_files $host
    ssh root@$host systemctl restart discovery
    wait_until_healthy $host
done
#: after ## Promote a secondary datacenter
expect_copies c
discovery acl policy create -name=promoted
discovery intention create -allow web api
if discovery acl bootstrap; then exit 1; fi
retry 'test "$(discovery catalog datacenters)" = dc2 && discovery keyring -list'
discovery intention create -replace -deny web pay
#: after $ discovery init -dc=dc1
reinstall $servers
install_and_start_servers
#: after ## Rebuild the former primary
retry 'discovery operator replication status'
test "$(discovery kv get site)" = first
retry 'test "$(discovery intention check web pay)" = Denied'
retry 'discovery acl policy read -name=promoted'
