# Input of test_opentofu.py. A change of `release` updates the resources that use it.

terraform {
  required_providers {
    consul = { source = "registry.terraform.io/hashicorp/consul" }
  }
}

variable "release" { type = number }
variable "public_key" { type = string }
variable "peer" { type = string }

provider "consul" {
  alias   = "peer"
  address = var.peer
}

locals {
  text = "release ${var.release}"
  meta = { release = var.release }
}

# Access control

resource "consul_acl_policy" "this" {
  for_each    = toset(["direct", "attached"])
  name        = each.key
  description = local.text
  datacenters = ["dc1"]
  rules       = "key_prefix \"app/${var.release}\" { policy = \"read\" }"
}

resource "consul_acl_role" "full" {
  name        = "full"
  description = local.text
  policies    = [consul_acl_policy.this["direct"].id]
  service_identities {
    service_name = "web"
    datacenters  = ["dc1"]
  }
  node_identities {
    node_name  = "database"
    datacenter = "dc1"
  }
  templated_policies {
    template_name = "builtin/service"
    datacenters   = ["dc1"]
    template_variables { name = "api" }
  }
}

resource "consul_acl_role" "plain" {
  name = "plain"
  lifecycle { ignore_changes = [policies] }
}

resource "consul_acl_role_policy_attachment" "this" {
  role_id = consul_acl_role.plain.id
  policy  = consul_acl_policy.this["attached"].name
}

resource "consul_acl_token" "full" {
  description = local.text
  local       = true
  policies    = [consul_acl_policy.this["direct"].name]
  roles       = [consul_acl_role.full.name]
  service_identities { service_name = "web" }
  node_identities {
    node_name  = "database"
    datacenter = "dc1"
  }
  templated_policies { template_name = "builtin/dns" }
}

resource "consul_acl_token" "plain" {
  for_each = toset(["policy", "role"])
  lifecycle { ignore_changes = [policies, roles] }
}

resource "consul_acl_token_policy_attachment" "this" {
  token_id = consul_acl_token.plain["policy"].id
  policy   = consul_acl_policy.this["attached"].name
}

resource "consul_acl_token_role_attachment" "this" {
  token_id = consul_acl_token.plain["role"].id
  role     = consul_acl_role.plain.name
}

resource "consul_acl_auth_method" "this" {
  name           = "builds"
  type           = "jwt"
  display_name   = "Builds"
  description    = local.text
  max_token_ttl  = "5m"
  token_locality = "global"
  config_json = jsonencode({
    JWTValidationPubKeys = [var.public_key]
    JWTSupportedAlgs     = ["ES256"]
    BoundAudiences       = ["consul"]
    ClaimMappings        = { job = "job" }
  })
}

resource "consul_acl_binding_rule" "service" {
  auth_method = consul_acl_auth_method.this.name
  description = local.text
  selector    = "value.job != test"
  bind_type   = "service"
  bind_name   = "$${value.job}"
}

resource "consul_acl_binding_rule" "template" {
  auth_method = consul_acl_auth_method.this.name
  bind_type   = "templated-policy"
  bind_name   = "builtin/service"
  bind_vars { name = "$${value.job}" }
}

# Catalog, queries and keys

resource "consul_agent_service" "this" {
  name    = "local"
  address = "192.0.2.1"
  port    = 8000 + var.release
  tags    = ["a"]
}

resource "consul_catalog_entry" "this" {
  node    = "cache"
  address = "192.0.2.2"
  service {
    id      = "cache"
    name    = "cache"
    address = "192.0.2.2"
    port    = 6379
    tags    = ["a"]
  }
}

resource "consul_node" "this" {
  name    = "database"
  address = "192.0.2.3"
  meta    = local.meta
}

resource "consul_service" "this" {
  node                = consul_node.this.name
  name                = "database"
  port                = 5432
  tags                = ["v${var.release}"]
  meta                = local.meta
  weights             = { passing = 3, warning = 2 }
  enable_tag_override = true
  check {
    check_id                          = "http"
    name                              = "HTTP"
    notes                             = local.text
    status                            = "passing"
    http                              = "https://192.0.2.3/health"
    method                            = "PUT"
    tls_skip_verify                   = true
    interval                          = "5s"
    timeout                           = "1s"
    deregister_critical_service_after = "1m30s"
    header {
      name  = "Accept"
      value = ["a", "b"]
    }
  }
  check {
    check_id = "tcp"
    name     = "TCP"
    status   = "passing"
    tcp      = "192.0.2.3:5432"
    interval = "5s"
    timeout  = "1s"
  }
}

resource "consul_prepared_query" "plain" {
  name             = "database"
  service          = "database"
  near             = "_agent"
  only_passing     = true
  tags             = ["v${var.release}", "!old"]
  ignore_check_ids = ["tcp"]
  node_meta        = local.meta
  service_meta     = local.meta
  dns { ttl = "30s" }
  failover {
    nearest_n   = 2
    datacenters = ["dc2"]
  }
}

resource "consul_prepared_query" "template" {
  name    = "near-"
  service = "$${match(1)}"
  connect = true
  template {
    type              = "name_prefix_match"
    regexp            = "^near-(.*)$"
    remove_empty_tags = true
  }
  failover {
    targets { datacenter = "dc2" }
  }
}

resource "consul_keys" "this" {
  key {
    path   = "app/release"
    value  = local.text
    flags  = 7
    delete = true
  }
}

resource "consul_key_prefix" "this" {
  path_prefix = "settings/"
  subkeys     = { "v${var.release}" = "on", "größe/a b" = local.text }
  subkey {
    path  = "flagged"
    value = local.text
    flags = 2
  }
}

# Settings of the cluster

resource "consul_autopilot_config" "this" {
  cleanup_dead_servers      = false
  last_contact_threshold    = "1s"
  max_trailing_logs         = 500 + var.release
  server_stabilization_time = "20s"
}

resource "consul_certificate_authority" "this" {
  connect_provider = "consul"
  config_json      = jsonencode({ LeafCertTTL = "${24 * var.release}h", IntermediateCertTTL = "8760h" })
}

# Configuration entries

resource "consul_config_entry" "proxy_defaults" {
  kind = "proxy-defaults"
  name = "global"
  config_json = jsonencode({
    Config           = { protocol = "http", local_connect_timeout_ms = 1000 * var.release }
    AccessLogs       = {}
    Expose           = {}
    MeshGateway      = {}
    TransparentProxy = {}
  })
}

resource "consul_config_entry" "this" {
  for_each = {
    service-defaults    = jsonencode({ Protocol = "http", Meta = { a = local.text }, Expose = {}, MeshGateway = {}, TransparentProxy = {} })
    service-resolver    = jsonencode({ ConnectTimeout = "${var.release}s", Failover = { "*" = { Datacenters = ["dc2"] } } })
    service-splitter    = jsonencode({ Splits = [{ Weight = 33.3, Service = "a" }, { Weight = 66.7, Service = "b" }] })
    service-router      = jsonencode({ Routes = [{ Match = { HTTP = { PathPrefix = "/a" } }, Destination = { Service = "a" } }] })
    service-intentions  = jsonencode({ Sources = [{ Name = "a", Action = "allow", Precedence = 9, Type = "consul" }] })
    ingress-gateway     = jsonencode({ TLS = { Enabled = true }, Listeners = [{ Port = 80, Protocol = "http", Services = [{ Name = "*" }] }] })
    terminating-gateway = jsonencode({ Services = [{ Name = "billing", SNI = "billing.example.com", CAFile = "/etc/ca.pem" }] })
    jwt-provider        = jsonencode({ Issuer = "builds", ClockSkewSeconds = 30, JSONWebKeySet = { Remote = { URI = "https://192.0.2.4/keys" } } })
  }
  kind        = each.key
  name        = "any-${each.key}"
  config_json = each.value
  depends_on  = [consul_config_entry.proxy_defaults]
}

resource "consul_config_entry" "mesh" {
  kind        = "mesh"
  name        = "mesh"
  config_json = jsonencode({ TransparentProxy = { MeshDestinationsOnly = true }, TLS = { Incoming = { TLSMinVersion = "TLSv1_2" } } })
}

resource "consul_config_entry_service_defaults" "plain" {
  name     = "api"
  protocol = "http"
  # The provider reads these three blocks back in any case, and plans a change if the file lacks them.
  expose { checks = false }
  mesh_gateway { mode = "" }
  transparent_proxy {
    outbound_listener_port = 0
    dialed_directly        = false
  }
}

resource "consul_config_entry_service_defaults" "full" {
  name                        = "web"
  protocol                    = "http"
  meta                        = local.meta
  mode                        = "direct"
  mutual_tls_mode             = "strict"
  balance_inbound_connections = "exact_balance"
  local_connect_timeout_ms    = 1000
  local_request_timeout_ms    = 2000
  max_inbound_connections     = 100 * var.release
  mesh_gateway { mode = "none" }
  transparent_proxy {
    outbound_listener_port = 15001
    dialed_directly        = true
  }
  expose {
    checks = true
    paths {
      path            = "/metrics"
      local_path_port = 8080
      listener_port   = 21500
      protocol        = "http"
    }
  }
  upstream_config {
    defaults {
      connect_timeout_ms = 3000
      mesh_gateway { mode = "none" }
      limits { max_connections = 10 }
      passive_health_check {
        interval                  = "10s"
        base_ejection_time        = "30s"
        max_failures              = 3
        max_ejection_percent      = 50
        enforcing_consecutive_5xx = 90
      }
    }
    overrides {
      name     = "api"
      protocol = "http"
      mesh_gateway { mode = "none" }
      limits { max_pending_requests = 5 }
      passive_health_check {
        interval           = "5s"
        base_ejection_time = "10s"
      }
    }
  }
}

resource "consul_config_entry_service_resolver" "this" {
  name            = consul_config_entry_service_defaults.full.name
  meta            = local.meta
  default_subset  = "old"
  connect_timeout = "15s"
  request_timeout = "1m0s"
  dynamic "subsets" {
    for_each = ["old", "new"]
    content {
      name         = subsets.value
      filter       = "Service.Meta.version == ${subsets.value}"
      only_passing = true
    }
  }
  failover {
    subset_name = "*"
    targets { datacenter = "dc2" }
  }
  load_balancer {
    policy = "ring_hash"
    ring_hash_config {
      minimum_ring_size = 1024
      maximum_ring_size = 2048
    }
    hash_policies {
      field       = "header"
      field_value = "session"
    }
  }
}

resource "consul_config_entry_service_splitter" "this" {
  name = consul_config_entry_service_resolver.this.name
  splits {
    service        = "web"
    service_subset = "old"
    weight         = 100 - 10 * var.release
  }
  splits {
    service        = "web"
    service_subset = "new"
    weight         = 10 * var.release
    request_headers { add = { x-release = var.release } }
  }
}

resource "consul_config_entry_service_router" "this" {
  name = consul_config_entry_service_splitter.this.name
  routes {
    match {
      http {
        path_prefix = "/v${var.release}"
        methods     = ["GET"]
        header {
          name    = "x-debug"
          present = true
        }
        query_param {
          name  = "page"
          regex = "[0-9]+"
        }
      }
    }
    destination {
      service               = consul_config_entry_service_defaults.plain.name
      prefix_rewrite        = "/"
      request_timeout       = "10s"
      idle_timeout          = "1m0s"
      num_retries           = 2
      retry_on              = ["reset"]
      retry_on_status_codes = [503]
      request_headers { remove = ["cookie"] }
    }
  }
}

resource "consul_config_entry_service_intentions" "this" {
  name = consul_config_entry_service_defaults.plain.name
  meta = local.meta
  sources {
    name        = "web"
    type        = "consul"
    precedence  = 9
    description = local.text
    permissions {
      action = "allow"
      http {
        path_exact = "/orders"
        methods    = ["GET"]
      }
    }
  }
  sources {
    name       = "*"
    type       = "consul"
    precedence = 8
    action     = "deny"
  }
}

resource "consul_intention" "this" {
  source_name      = "api"
  destination_name = "database"
  action           = var.release == 1 ? "allow" : "deny"
  description      = local.text
  meta             = local.meta
}

# Cluster peering

resource "consul_peering_token" "this" {
  provider  = consul.peer
  peer_name = "tofu"
  meta      = local.meta
}

resource "consul_peering" "this" {
  peer_name     = "other"
  peering_token = consul_peering_token.this.peering_token
  meta          = local.meta
}

# Data sources

data "consul_acl_auth_method" "this" { name = consul_acl_auth_method.this.name }
data "consul_acl_policy" "this" { name = consul_acl_policy.this["direct"].name }
data "consul_acl_role" "this" { name = consul_acl_role.full.name }
data "consul_acl_token" "this" { accessor_id = consul_acl_token.full.id }
data "consul_acl_token_secret_id" "this" { accessor_id = consul_acl_token.full.id }
data "consul_agent_config" "this" {}
data "consul_agent_self" "this" {}
data "consul_autopilot_health" "this" {}
data "consul_datacenters" "this" {}
data "consul_peering" "this" { peer_name = consul_peering.this.peer_name }
data "consul_peerings" "this" { depends_on = [consul_peering.this] }
data "consul_catalog_nodes" "this" { depends_on = [consul_node.this] }
data "consul_nodes" "this" { depends_on = [consul_node.this] }
data "consul_catalog_services" "this" { depends_on = [consul_service.this] }
data "consul_services" "this" { depends_on = [consul_service.this] }
data "consul_catalog_service" "this" { name = consul_service.this.name }

data "consul_service" "this" {
  name = consul_service.this.name
  tag  = "v${var.release}"
}

data "consul_service_health" "this" {
  name    = consul_service.this.name
  passing = true
  filter  = "Service.Port == 5432"
}

data "consul_config_entry" "this" {
  kind = "service-defaults"
  name = consul_config_entry_service_defaults.full.name
}

data "consul_key_prefix" "this" { path_prefix = consul_key_prefix.this.path_prefix }

data "consul_keys" "this" {
  key {
    name = "release"
    path = "app/release"
  }
  depends_on = [consul_keys.this]
}
