# Settings of the server that the scenarios in this folder were recorded with.
datacenter           = "dc1"
node_name            = "conform"
disable_update_check = true

connect {
  enabled = true

  ca_config {
    leaf_cert_ttl = "48h"
  }
}
