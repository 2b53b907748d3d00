# Settings of the server that the scenarios in this folder were recorded with.
# Started as:  agent -dev -config-file server.hcl -bind ADDR -client ADDR
datacenter           = "dc1"
node_name            = "conform"
disable_update_check = true

connect { enabled = true }
peering { enabled = true }
ports { grpc_tls = 8503 }
