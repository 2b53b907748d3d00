# One of three servers in a network that untrusted machines can reach. docs/operations/security-model.md explains the threats and the settings.
# Create the certificates with "discovery tls", and the gossip key with "discovery keygen".
# Start each server:  discovery agent -config-dir /etc/discovery
# Check the cluster:  discovery members -http-addr unix:///run/discovery/http.sock

datacenter = "dc1"
data_dir   = "/var/lib/discovery"
server     = true

bootstrap_expect = 3
retry_join       = ["10.0.0.11", "10.0.0.12", "10.0.0.13"]
bind_addr        = "{{ GetPrivateIP }}"

# Ports 8301 and 8302: accept gossip only from agents that have this key. The agent does not start until you replace the text.
encrypt = "<output of discovery keygen>"

# Port 8300: use TLS in both directions. Only certificates for server.dc1.consul may act as a server.
ca_file                = "/etc/discovery/tls/ca.pem"
cert_file              = "/etc/discovery/tls/agent.pem"
key_file               = "/etc/discovery/tls/agent-key.pem"
verify_incoming        = true
verify_outgoing        = true
verify_server_hostname = true

# HTTP: local users need permission for the socket file, and remote ones a client certificate. Port 8500 is closed.
addresses {
  http  = "unix:///run/discovery/http.sock"
  https = "{{ GetPrivateIP }}"
}
unix_sockets {
  mode = "660"
}
ports {
  https = 8501
}
