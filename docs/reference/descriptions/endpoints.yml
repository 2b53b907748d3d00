# ACL permissions and examples of the HTTP endpoints. tests/release/docs/test_http_permissions.py tries them on an agent.
#
#   requires: permissions without which the request is denied, or `none`
#   filters:  permissions without which results are left out
#   note:     requests that need other permissions
#   example:  a curl command
#
# If the rule of a route decides by itself, scripts/docs takes the permission from the rule.

PUT /v1/acl/auth-method:
  requires: acl:write
GET /v1/acl/auth-method/{name}:
  requires: acl:read
PUT /v1/acl/auth-method/{name}:
  requires: acl:write
DELETE /v1/acl/auth-method/{name}:
  requires: acl:write
GET /v1/acl/auth-methods:
  requires: acl:read
PUT /v1/acl/binding-rule:
  requires: acl:write
GET /v1/acl/binding-rule/{rule}:
  requires: acl:read
PUT /v1/acl/binding-rule/{rule}:
  requires: acl:write
DELETE /v1/acl/binding-rule/{rule}:
  requires: acl:write
GET /v1/acl/binding-rules:
  requires: acl:read
PUT /v1/acl/bootstrap:
  requires: none
PUT /v1/acl/clone/{secret}:
  requires: acl:write
PUT /v1/acl/create:
  requires: acl:write
PUT /v1/acl/destroy/{secret}:
  requires: acl:write
GET /v1/acl/info/{secret}:
  requires: none
GET /v1/acl/list:
  requires: acl:write
POST /v1/acl/login:
  requires: none
POST /v1/acl/logout:
  requires: none
POST /v1/acl/oidc/auth-url:
  requires: none
POST /v1/acl/oidc/callback:
  requires: none
GET /v1/acl/oidc/methods:
  requires: none
GET /v1/acl/policies:
  requires: acl:read
PUT /v1/acl/policy:
  requires: acl:write
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/acl/policy \
      -d '{"Name": "read-app", "Rules": "key_prefix \"app/\" { policy = \"read\" }"}'
GET /v1/acl/policy/name/{name}:
  requires: acl:read
GET /v1/acl/policy/{policy}:
  requires: acl:read
PUT /v1/acl/policy/{policy}:
  requires: acl:write
DELETE /v1/acl/policy/{policy}:
  requires: acl:write
GET /v1/acl/replication:
  requires: none
PUT /v1/acl/role:
  requires: acl:write
GET /v1/acl/role/name/{name}:
  requires: acl:read
GET /v1/acl/role/{role}:
  requires: acl:read
PUT /v1/acl/role/{role}:
  requires: acl:write
DELETE /v1/acl/role/{role}:
  requires: acl:write
GET /v1/acl/roles:
  requires: acl:read
POST /v1/acl/rules/translate:
  requires: acl:read
GET /v1/acl/rules/translate/{accessor}:
  requires: acl:read
PUT /v1/acl/token:
  requires: acl:write
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/acl/token \
      -d '{"Description": "web", "ServiceIdentities": [{"ServiceName": "web"}]}'
GET /v1/acl/token/self:
  requires: none
GET /v1/acl/token/{accessor}:
  requires: acl:read
  note: Secret IDs are hidden without `acl:write`.
PUT /v1/acl/token/{accessor}:
  requires: acl:write
DELETE /v1/acl/token/{accessor}:
  requires: acl:write
PUT /v1/acl/token/{accessor}/clone:
  requires: acl:write
GET /v1/acl/tokens:
  requires: acl:read
  note: Secret IDs are hidden without `acl:write`.
PUT /v1/acl/update:
  requires: acl:write
PUT /v1/agent-command/{node}:
  requires: service:write
  note: A command for the node or a node check needs `node:write` instead.
PUT /v1/agent/check/pass/{check}:
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/agent/check/pass/service:web
PUT /v1/agent/check/register:
  requires: service:write
  note: A node check needs `node:write` instead.
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/agent/check/register \
      -d '{"Name": "heartbeat", "ServiceID": "web", "TTL": "30s"}'
GET /v1/agent/checks:
  filters: service:read
  note: Node checks are filtered by `node:read` instead.
POST /v1/agent/connect/authorize:
  requires: service:write
GET /v1/agent/connect/ca/leaf/{service}:
  requires: service:write
GET /v1/agent/members:
  filters: node:read
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/agent/members
GET /v1/agent/self:
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/agent/self
PUT /v1/agent/service/deregister/{service}:
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/agent/service/deregister/web
PUT /v1/agent/service/register:
  requires: service:write
  note: A proxy also needs `service:write` for its destination. You need `mesh:write` for raw Envoy settings, `DialedDirectly`, a `virtual` tagged address in the mesh, or a mesh gateway if the token cannot write the service `mesh-gateway`.
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/agent/service/register \
      -d '{"Name": "web", "Port": 8080, "Check": {"TTL": "30s"}}'
GET /v1/agent/services:
  filters: service:read
GET /v1/callers:
  filters: node:read service:read
GET /v1/catalog/connect/{service}:
  filters: node:read service:read
GET /v1/catalog/datacenters:
  requires: none
PUT /v1/catalog/deregister:
  requires: service:write
  note: You can use `node:write` instead, which a node or a node check always needs.
PUT /v1/catalog/deregister-everywhere:
  requires: service:write
  note: You can use `node:write` instead, which is required if the instance isn't in the catalog.
GET /v1/catalog/gateway-services/{gateway}:
  requires: service:read
GET /v1/catalog/node-services/{node}:
  filters: node:read service:read
GET /v1/catalog/node/{node}:
  filters: node:read service:read
GET /v1/catalog/nodes:
  filters: node:read
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/catalog/nodes
PUT /v1/catalog/register:
  requires: node:write service:write
  note: &catalog-register You need `node:write` only to create or change the node or to register a node check, and `service:write` only for a service or service check. A proxy or gateway also needs the permissions listed for `PUT /v1/agent/service/register`, such as `mesh:write`.
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/catalog/register \
      -d '{"Node": "db-1", "Address": "10.0.0.20", "Service": {"Service": "db", "Port": 5432}}'
PUT /v1/catalog/register/bulk:
  requires: node:write service:write
  note: *catalog-register
GET /v1/catalog/service/{service}:
  filters: node:read service:read
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/catalog/service/web
GET /v1/catalog/services:
  filters: service:read
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/catalog/services
PUT /v1/config:
  requires: service:write
  note: &entry-write That applies to the defaults, router, splitter and resolver of a service. Raw Envoy settings and a new `Destination` or `DialedDirectly` also need `mesh:write`, and references to other services need `service:read`. `service-intentions` needs `intentions:write`, rate limits need `operator:write`, and other kinds need `mesh:write`.
GET /v1/config-entries:
  filters: service:read
  note: &entry-read That applies to the entries of a service or gateway. `service-intentions` needs `intentions:read`, `proxy-defaults` and `mesh` need no permission, rate limits need `operator:read`, and other kinds need `mesh:read`.
PUT /v1/config-entries/validate:
  requires: service:write
  note: *entry-write
GET /v1/config/{kind}:
  filters: service:read
  note: *entry-read
GET /v1/config/{kind}/{name}:
  requires: service:read
  note: *entry-read
DELETE /v1/config/{kind}/{name}:
  requires: service:write
  note: That applies to the defaults, router, splitter and resolver of a service. `service-intentions` needs `intentions:write`, rate limits need `operator:write`, and other kinds need `mesh:write`.
GET /v1/connect/ca/configuration:
  requires: operator:write
PUT /v1/connect/ca/configuration:
  requires: operator:write
GET /v1/connect/ca/roots:
  requires: none
GET /v1/connect/intentions:
  filters: intentions:read
POST /v1/connect/intentions:
  requires: intentions:write
GET /v1/connect/intentions/check:
  requires: service:read
GET /v1/connect/intentions/exact:
  filters: intentions:read
PUT /v1/connect/intentions/exact:
  requires: intentions:write
DELETE /v1/connect/intentions/exact:
  requires: intentions:write
GET /v1/connect/intentions/match:
  requires: intentions:read
GET /v1/connect/intentions/{intention}:
  requires: intentions:read
PUT /v1/connect/intentions/{intention}:
  requires: intentions:write
DELETE /v1/connect/intentions/{intention}:
  requires: intentions:write
GET /v1/coordinate/datacenters:
  requires: none
GET /v1/coordinate/node/{node}:
  requires: node:read
GET /v1/coordinate/nodes:
  filters: node:read
PUT /v1/coordinate/update:
  requires: node:write
GET /v1/discovery-chain/{service}:
  requires: service:read
POST /v1/discovery-chain/{service}:
  requires: service:read
GET /v1/discovery/prometheus:
  requires: node:read service:read
PUT /v1/event/fire/{name}:
  requires: event:write
GET /v1/event/list:
  filters: event:read
GET /v1/events/stream:
  filters: key:read node:read service:read
GET /v1/health/checks/{service}:
  filters: node:read service:read
GET /v1/health/connect/{service}:
  requires: service:read
  filters: node:read
GET /v1/health/ingress/{service}:
  requires: service:read
  filters: node:read
GET /v1/health/node/{node}:
  filters: node:read service:read
GET /v1/health/service/{service}:
  filters: node:read service:read
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "localhost:8500/v1/health/service/web?passing"
GET /v1/health/services:
  filters: node:read service:read
GET /v1/health/state/{state}:
  filters: node:read service:read
GET /v1/history/catalog:
  filters: node:read service:read
GET /v1/history/checks:
  filters: node:read service:read
GET /v1/history/erasure:
  requires: key:read operator:read
PUT /v1/history/erasure:
  requires: key:write operator:write
GET /v1/history/gaps:
  requires: none
  note: A gap is listed only if the token can read some of the data that is missing.
GET /v1/history/health:
  filters: node:read service:read
GET /v1/history/kv:
  filters: key:read
  note: With `key`, the request is denied instead. Without it, you need `key:list` if `acl.enable_key_list_policy` is set.
GET /v1/history/objects:
  filters: acl:read
  note: Config entries and intentions need the permission to read them instead, such as `service:read`. For named queries, `query:read` also works.
POST /v1/internal/acl/authorize:
  requires: none
  note: Checking another token needs `acl:read`.
GET /v1/internal/acl/decisions:
  requires: acl:read
GET /v1/internal/acl/token-use:
  requires: acl:read
GET /v1/internal/etcd/keys:
  requires: acl:write
GET /v1/internal/etcd/leases:
  requires: acl:write
GET /v1/internal/etcd/value:
  requires: acl:write
PUT /v1/internal/service-virtual-ip:
  requires: mesh:write
GET /v1/internal/ui/changes:
  filters: key:read node:read service:read
GET /v1/internal/ui/closed-proxies:
  filters: service:read
GET /v1/internal/ui/dns-status/{name}:
  requires: service:read
  note: Instances are also filtered by `node:read`. With a DNS name, the results are filtered instead of denied.
GET /v1/internal/ui/exported-services:
  filters: service:read
GET /v1/internal/ui/gateway-services-nodes/{gateway}:
  requires: service:read
  filters: node:read
GET /v1/internal/ui/kv-search:
  filters: key:read
GET /v1/internal/ui/frozen-checks:
  filters: node:read service:read
GET /v1/internal/ui/splits:
  filters: query:read
GET /v1/internal/ui/locks:
  filters: key:read
GET /v1/internal/ui/node-health:
  filters: node:read service:read
GET /v1/internal/ui/node/{node}:
  filters: node:read service:read
GET /v1/internal/ui/nodes:
  filters: node:read service:read
GET /v1/internal/ui/permissions:
  requires: none
GET /v1/internal/ui/servers:
  requires: operator:read
GET /v1/internal/ui/service-health:
  filters: node:read service:read
GET /v1/internal/ui/services:
  filters: node:read service:read
GET /v1/internal/ui/topology:
  requires: service:read
  note: Details are left out without `node:read`, `intentions:read` and `mesh:read`.
GET /v1/kv/{key}:
  requires: key:read
  note: With `recurse` or `keys`, the results are filtered instead. If `acl.enable_key_list_policy` is set, those requests need `key:list`.
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "localhost:8500/v1/kv/app/color?raw"
PUT /v1/kv/{key}:
  requires: key:write
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/kv/app/color \
      -d 'blue'
DELETE /v1/kv/{key}:
  requires: key:write
  note: With `recurse`, you need it for the whole prefix.
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X DELETE localhost:8500/v1/kv/app/color
GET /v1/operator/autopilot/configuration:
  requires: operator:read
PUT /v1/operator/autopilot/configuration:
  requires: operator:write
GET /v1/operator/autopilot/health:
  requires: operator:read
GET /v1/operator/autopilot/state:
  requires: operator:read
GET /v1/operator/keyring:
  requires: keyring:read
POST /v1/operator/keyring:
  requires: keyring:write
PUT /v1/operator/keyring:
  requires: keyring:write
DELETE /v1/operator/keyring:
  requires: keyring:write
GET /v1/operator/raft/configuration:
  requires: operator:read
DELETE /v1/operator/raft/peer:
  requires: operator:write
POST /v1/operator/raft/transfer-leader:
  requires: operator:write
PUT /v1/operator/range/drain/{node}:
  requires: operator:write
DELETE /v1/operator/range/drain/{node}:
  requires: operator:write
GET /v1/operator/range/list:
  requires: operator:read
POST /v1/operator/range/prefix/{prefix}:
  requires: operator:write
PUT /v1/operator/range/prefix/{prefix}:
  requires: operator:write
DELETE /v1/operator/range/prefix/{prefix}:
  requires: operator:write
POST /v1/operator/range/recover/{id}:
  requires: operator:write
PUT /v1/operator/range/split/{key}:
  requires: operator:write
DELETE /v1/operator/range/split/{key}:
  requires: operator:write
GET /v1/operator/replication:
  requires: operator:read
PUT /v1/operator/replication/accept-primary:
  requires: acl:write operator:write
GET /v1/operator/state/comparison:
  requires: operator:read
PUT /v1/operator/state/comparison:
  requires: operator:write
PUT /v1/operator/state/repair:
  requires: operator:write
GET /v1/operator/usage:
  requires: operator:read
POST /v1/peering/establish:
  requires: peering:write
POST /v1/peering/token:
  requires: peering:write
GET /v1/peering/{name}:
  requires: peering:read
DELETE /v1/peering/{name}:
  requires: peering:write
GET /v1/peerings:
  requires: peering:read
GET /v1/query:
  filters: query:read
  note: Queries without a name are listed only with `acl:write`.
POST /v1/query:
  requires: query:write
  note: &unnamed-query A query without a name needs no permission, unless it is a template.
GET /v1/query/{query}:
  requires: query:read
  note: *unnamed-query
PUT /v1/query/{query}:
  requires: query:write
  note: *unnamed-query
DELETE /v1/query/{query}:
  requires: query:write
  note: *unnamed-query
GET /v1/query/{query}/execute:
  filters: node:read service:read
  note: If the query has a token of its own, that token's permissions apply.
GET /v1/query/{query}/explain:
  requires: query:read
  note: *unnamed-query
PUT /v1/session/create:
  requires: session:write
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/session/create \
      -d '{"Name": "leader-election", "TTL": "30s"}'
PUT /v1/session/destroy/{session}:
  requires: session:write
GET /v1/session/info/{session}:
  filters: session:read
GET /v1/session/list:
  filters: session:read
GET /v1/session/node/{node}:
  filters: session:read
PUT /v1/session/renew/{session}:
  requires: session:write
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT "localhost:8500/v1/session/renew/$SESSION_ID"
GET /v1/snapshot:
  requires: acl:write
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" --fail -o backup.snap localhost:8500/v1/snapshot
PUT /v1/snapshot:
  requires: acl:write
GET /v1/status/leader:
  requires: none
  example: |
    curl localhost:8500/v1/status/leader
GET /v1/status/peers:
  requires: none
PUT /v1/txn:
  requires: key:write
  note: "Each operation needs its own permission: `node:write` or `service:write` to change the catalog, and `key:read` to read a key. A `get` without it returns no result."
  example: |
    curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT localhost:8500/v1/txn \
      -d '[{"KV": {"Verb": "set", "Key": "app/color", "Value": "Ymx1ZQ=="}},
           {"KV": {"Verb": "delete", "Key": "app/theme"}}]'
