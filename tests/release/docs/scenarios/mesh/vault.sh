export VAULT_ADDR=http://10.0.0.5:8200 VAULT_TOKEN=root
start_in_background 'vault server -dev -dev-root-token-id=root -dev-listen-address=10.0.0.5:8200'
start_cluster
retry 'vault secrets list'
#: after file vault.json
sed -i "s|https://vault.example:8200|$VAULT_ADDR|; s|VAULT_TOKEN|$(<vault.token)|" vault.json
#: after ## Switch the CA provider to Vault
curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/agent/connect/ca/leaf/api | jq -r .CertPEM >api.pem
vault read -field=certificate mesh-root/cert/ca >root.pem
openssl verify -CAfile root.pem -untrusted api.pem api.pem
