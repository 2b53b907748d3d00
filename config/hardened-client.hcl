# Client agent for the servers of hardened.hcl. docs/operations/security-model.md explains the threats and the settings.
# Use a certificate of "discovery tls cert create -client", and the gossip key of the servers.
# Start:          discovery agent -config-dir /etc/discovery
# Use and write:  discovery services register -http-addr unix:///run/discovery/http.sock web.hcl

datacenter = "dc1"
data_dir   = "/var/lib/discovery"
retry_join = ["10.0.0.11", "10.0.0.12", "10.0.0.13"]
bind_addr  = "{{ GetPrivateIP }}"

encrypt = "<gossip key of the servers>"

ca_file                = "/etc/discovery/tls/ca.pem"
cert_file              = "/etc/discovery/tls/agent.pem"
key_file               = "/etc/discovery/tls/agent-key.pem"
verify_incoming        = true
verify_outgoing        = true
verify_server_hostname = true

# Local applications read from port 8500. Only those with permission for the socket file may write.
addresses {
  http = "127.0.0.1 unix:///run/discovery/http.sock"
}
unix_sockets {
  mode = "660"
}
http_config {
  # Networks whose clients may write. No machine has this address.
  allow_write_http_from = ["255.255.255.255/32"]

  # Administer the cluster on the servers.
  block_endpoints = ["/v1/operator", "/v1/snapshot"]
}
