# Addition to server.hcl: etcd's API on port 2379, for clients with a certificate of your CA.
# Start each server with: discovery agent -config-file server.hcl -config-file etcd.hcl
# Try it with: etcdctl --endpoints https://SERVER:2379 --cacert ca.pem --cert client.pem --key client-key.pem put a 1
# The certificate must contain the address of the server. See docs/etcd/overview.md.

etcd {
  enabled            = true
  listen_client_urls = ["https://0.0.0.0:2379"]

  cert_file       = "/etc/discovery/tls/etcd.pem"
  key_file        = "/etc/discovery/tls/etcd-key.pem"
  trusted_ca_file = "/etc/discovery/tls/etcd-ca.pem"
}
