# Settings of the server that the scenarios in this folder were recorded with.
# The token below is the operator token that the scenario files name.
datacenter           = "dc1"
node_name            = "conform"
disable_update_check = true

acl {
  enabled        = true
  default_policy = "deny"

  tokens {
    master = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
    agent  = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
  }
}
