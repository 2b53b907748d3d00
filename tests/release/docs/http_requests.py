"""Sample requests for `test_http_permissions.py`, and the objects that they refer to."""

from references.endpoints import Endpoint

NAMES = {"node": "n1", "service": "web", "name": "web", "check": "service:web", "key": "app/color", "state": "any"}
NAMES |= {"gateway": "ingress", "kind": "service-defaults", "prefix": "none", "id": "1", "slot": "replication", "profile": "heap"}
"""Value of each placeholder in a path or a body. `{unique}` is a new name."""

WEB = {"Name": "web", "Port": 8080, "Check": {"TTL": "1h"}}
_PROXY = {"Name": "proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "web"}}
_NODE = {"Node": "n2", "Address": "192.0.2.1"}
_INSTANCE = _NODE | {"Service": {"Service": "db"}}
_NAMED = {"Name": "{unique}"}
_METHOD = {"Name": "web", "Type": "jwt", "Config": {"JWKSURL": "https://127.0.0.1:1"}}
_RULE = {"AuthMethod": "web", "BindType": "service", "BindName": "web"}
_INTENTION = {"SourceName": "{unique}", "DestinationName": "db", "Action": "allow"}
_QUERY = _NAMED | {"Service": {"Service": "web"}}
_UNNAMED_QUERY = _QUERY | {"Name": "", "Session": "{session}"}
_DEFAULTS = {"Kind": "service-defaults", "Name": "web"}
_INGRESS = {"Kind": "ingress-gateway", "Name": "ingress", "Listeners": [{"Port": 1, "Services": [{"Name": "web"}]}]}
_INTENTIONS = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow"}]}
_EXPORTS = {"Kind": "exported-services", "Name": "default", "Services": [{"Name": "web", "Consumers": [{"Peer": "east"}]}]}
_COORDINATE = {"Node": "n1", "Coord": {"Vec": [0] * 8, "Error": 1.5, "Height": 0.1}}
_KEY = {"Key": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="}
_PAIR = "?source=web&destination=api"
_DIRECT = {"TransparentProxy": {"DialedDirectly": True}}
_RAW = {"AccessLogs": {"Enabled": True, "Type": "file", "Path": "access.log"}}

CREATED: dict[str, tuple[str, object, str]] = {
    "accessor": ("PUT /v1/acl/token", {}, "AccessorID"),
    "legacy_accessor": ("GET /v1/acl/token/self?token={secret}", None, "AccessorID"),
    "secret": ("PUT /v1/acl/create", {"Type": "client", "Rules": 'operator = "read"'}, "ID"),
    "policy": ("PUT /v1/acl/policy", _NAMED, "ID"),
    "role": ("PUT /v1/acl/role", _NAMED, "ID"),
    "method": ("PUT /v1/acl/auth-method", _METHOD | _NAMED, "Name"),
    "rule": ("PUT /v1/acl/binding-rule", _RULE, "ID"),
    "session": ("PUT /v1/session/create", {}, "ID"),
    "intention": ("POST /v1/connect/intentions", _INTENTION, "ID"),
    "query": ("POST /v1/query", _QUERY, "ID"),
    "unnamed_query": ("POST /v1/query", _UNNAMED_QUERY, "ID"),
}
"""Placeholders that stand for a new object: the request and body that create it, and the field with its ID."""

OBJECTS: list[tuple[str, object]] = [
    ("PUT /v1/agent/service/register", WEB),
    ("PUT /v1/agent/service/register", _PROXY),
    ("PUT /v1/agent/service/register", {"Name": "ingress", "Kind": "ingress-gateway"}),
    ("PUT /v1/agent/check/register", {"Name": "port", "ServiceID": "proxy", "TCP": "127.0.0.1:1", "Interval": "1h"}),
    ("PUT /v1/agent/check/register", {"Name": "disk", "TTL": "1h", "Status": "passing"}),
    ("PUT /v1/catalog/register", _NODE | {"Service": {"Service": "down"}, "Check": {"Name": "down", "ServiceID": "down"}}),
    ("PUT /v1/catalog/register", _INSTANCE),
    ("PUT /v1/catalog/register", _NODE | {"Service": {"Service": "closing"}}),
    ("PUT /v1/coordinate/update", _COORDINATE),
    ("PUT /v1/acl/policy", {"Name": "web"}),
    ("PUT /v1/acl/role", {"Name": "web"}),
    ("PUT /v1/acl/auth-method", _METHOD),
    *(("PUT /v1/config", entry) for entry in (_DEFAULTS, _INGRESS, _INTENTIONS, _EXPORTS, {"Kind": "mesh"})),
    ("PUT /v1/kv/app/lock?acquire={session}", None),
    ("PUT /v1/history/erasure?key=app/old", None),
    ("PUT /v1/event/fire/deploy", None),
    ("POST /v1/query", _QUERY),
    ("POST /v1/query", _UNNAMED_QUERY),
    ("POST /v1/query", {"Name": "canary", "Service": {"Service": "web", "Splits": [{"Tags": ["green"], "Weight": 1}]}}),
    ("POST /v1/peering/token", {"PeerName": "east"}),
    ("GET /v1/health/service/web", None),
]

REQUESTS: dict[str, tuple[str, object]] = {
    "PUT /v1/acl/auth-method": ("", _METHOD),
    "PUT /v1/acl/auth-method/{name}": ("", _METHOD),
    "DELETE /v1/acl/auth-method/{name}": ("/v1/acl/auth-method/{method}", None),
    "PUT /v1/acl/binding-rule": ("", _RULE),
    "PUT /v1/acl/binding-rule/{rule}": ("", _RULE),
    "PUT /v1/acl/create": ("", {"Type": "client"}),
    "PUT /v1/acl/update": ("", {"ID": "{secret}", "Type": "client"}),
    "PUT /v1/acl/policy": ("", _NAMED),
    "PUT /v1/acl/policy/{policy}": ("", _NAMED),
    "PUT /v1/acl/role": ("", _NAMED),
    "PUT /v1/acl/role/{role}": ("", _NAMED),
    "GET /v1/acl/rules/translate/{accessor}": ("/v1/acl/rules/translate/{legacy_accessor}", None),
    "PUT /v1/acl/token": ("", {}),
    "PUT /v1/acl/token/{accessor}": ("", {}),
    "PUT /v1/acl/token/{accessor}/clone": ("", {}),
    "GET /v1/acl/templated-policy/name/{name}": ("/v1/acl/templated-policy/name/builtin/service", None),
    "POST /v1/acl/templated-policy/preview/{name}": ("/v1/acl/templated-policy/preview/builtin/service", _NAMED),
    "PUT /v1/agent-command/{node}": ("", {"Action": "disable-maintenance", "ServiceID": "web"}),
    "PUT /v1/agent/check/register": ("", {"Name": "heartbeat", "ServiceID": "web", "TTL": "1h", "Status": "passing"}),
    "PUT /v1/agent/check/run/{check}": ("/v1/agent/check/run/port", None),
    "PUT /v1/agent/check/update/{check}": ("", {"Status": "passing"}),
    "POST /v1/agent/connect/authorize": ("", {"Target": "web", "ClientCertURI": "spiffe://a.consul/ns/default/dc/dc1/svc/db"}),
    "PUT /v1/agent/force-leave/{node}": ("/v1/agent/force-leave/none", None),
    "PUT /v1/agent/join/{address}": ("/v1/agent/join/127.0.0.1:1", None),
    "PUT /v1/agent/maintenance": ("?enable=false", None),
    "PUT /v1/agent/service/maintenance/{service}": ("?enable=false", None),
    "PUT /v1/agent/service/drain/{service}": ("?wait=1ms", None),
    "PUT /v1/agent/service/override/{service}": ("", {"Reset": True}),
    "PUT /v1/agent/service/register": ("", WEB),
    "PUT /v1/agent/token/{slot}": ("", {"Token": ""}),
    "GET /v1/callers": ("?service=web", None),
    "PUT /v1/catalog/deregister": ("", {"Node": "n2", "ServiceID": "db"}),
    "PUT /v1/catalog/deregister-everywhere": ("", {"Node": "n2", "ServiceID": "closing"}),
    "PUT /v1/catalog/register": ("", _INSTANCE | {"Node": "{unique}"}),
    "PUT /v1/catalog/register/bulk": ("", [_INSTANCE | {"Node": "{unique}"}]),
    "PUT /v1/config": ("", _DEFAULTS),
    "PUT /v1/config-entries/validate": ("", _DEFAULTS),
    "DELETE /v1/config/{kind}/{name}": ("/v1/config/{kind}/none", None),
    "PUT /v1/connect/ca/configuration": ("", {"Provider": "consul", "Config": {"LeafCertTTL": "72h"}}),
    "POST /v1/connect/intentions": ("", _INTENTION),
    "GET /v1/connect/intentions/check": (_PAIR, None),
    "GET /v1/connect/intentions/exact": (_PAIR, None),
    "PUT /v1/connect/intentions/exact": (_PAIR, {"Action": "allow"}),
    "DELETE /v1/connect/intentions/exact": (_PAIR, None),
    "GET /v1/connect/intentions/match": ("?by=destination&name=api", None),
    "PUT /v1/connect/intentions/{intention}": ("", _INTENTION),
    "PUT /v1/coordinate/update": ("", _COORDINATE),
    "POST /v1/discovery-chain/{service}": ("", {"OverrideProtocol": "tcp"}),
    "GET /v1/events/stream": ("?index=1", None),
    "GET /v1/history/erasure": ("?key=app/old", None),
    "PUT /v1/history/erasure": ("?key=app/old", None),
    "GET /v1/history/health": ("?service=down&since=1h", None),
    "GET /v1/history/kv": ("?prefix=app/", None),
    "POST /v1/internal/acl/authorize": ("", [{"Resource": "acl", "Access": "read"}]),
    "GET /v1/internal/etcd/value": ("?key=a", None),
    "PUT /v1/internal/service-virtual-ip": ("", {"Service": "web", "ManualVIPs": []}),
    "GET /v1/internal/ui/exported-services": ("?peer=east", None),
    "GET /v1/internal/ui/kv-search": ("?q=color", None),
    "GET /v1/internal/ui/topology": ("?service=web", None),
    "PUT /v1/operator/autopilot/configuration": ("?cas=1", {}),
    "POST /v1/operator/keyring": ("", _KEY),
    "PUT /v1/operator/keyring": ("", _KEY),
    "DELETE /v1/operator/keyring": ("", {"Key": "A" * 43 + "="}),
    "DELETE /v1/operator/raft/peer": ("?id=none", None),
    "POST /v1/operator/range/prefix/{prefix}": ("", {}),
    "PUT /v1/operator/range/prefix/{prefix}": ("", {}),
    "PUT /v1/operator/state/repair": ("?node=none", None),
    "POST /v1/peering/establish": ("", {"PeerName": "west", "PeeringToken": "none"}),
    "POST /v1/peering/token": ("", {"PeerName": "east"}),
    "GET /v1/peering/{name}": ("/v1/peering/east", None),
    "POST /v1/query": ("", _QUERY),
    "PUT /v1/query/{query}": ("", _QUERY),
    "PUT /v1/txn": ("", [{"KV": {"Verb": "set", "Key": "app/color"}}]),
}
"""Query string or complete target, and body, of the endpoints that need more than their path."""

FAILING = {
    "PUT /v1/acl/bootstrap",
    "POST /v1/acl/login",
    "POST /v1/acl/logout",
    "POST /v1/acl/oidc/auth-url",
    "POST /v1/acl/oidc/callback",
    "PUT /v1/agent/force-leave/{node}",
    "PUT /v1/agent/join/{address}",
    "DELETE /v1/operator/raft/peer",
    "POST /v1/operator/raft/transfer-leader",
    "POST /v1/operator/range/prefix/{prefix}",
    "PUT /v1/operator/range/prefix/{prefix}",
    "DELETE /v1/operator/range/prefix/{prefix}",
    "POST /v1/operator/range/recover/{id}",
    "PUT /v1/operator/range/split/{key}",
    "DELETE /v1/operator/range/split/{key}",
    "PUT /v1/operator/replication/accept-primary",
    "PUT /v1/operator/state/repair",
    "POST /v1/peering/establish",
    "PUT /v1/snapshot",
}
"""Endpoints whose request fails for another reason than ACLs, such as a missing second server or identity provider."""

EMPTY = {"GET /v1/internal/ui/closed-proxies", "GET /v1/internal/ui/frozen-checks"}
"""Endpoints without results to filter in a healthy cluster. The tests of their features cover the filters."""

_NODE_WRITE = Endpoint("node:write")
VARIANTS: list[tuple[str, Endpoint, str, object]] = [
    ("GET /v1/acl/token/{accessor}", Endpoint(filters="acl:write"), "acl/token/{accessor}", None),
    ("GET /v1/acl/tokens", Endpoint(filters="acl:write"), "acl/tokens", None),
    ("PUT /v1/agent-command/{node}", _NODE_WRITE, "agent-command/n1", {"Action": "disable-maintenance"}),
    ("PUT /v1/agent/check/register", _NODE_WRITE, "agent/check/register", _NAMED | {"TTL": "1h", "Status": "passing"}),
    ("PUT /v1/agent/check/pass/{check}", _NODE_WRITE, "agent/check/pass/disk", None),
    ("PUT /v1/agent/check/deregister/{check}", _NODE_WRITE, "agent/check/deregister/disk", None),
    (
        "PUT /v1/agent/service/register",
        Endpoint("service:write mesh:write"),
        "agent/service/register",
        _PROXY | {"Name": "raw", "Proxy": {"DestinationServiceName": "web"} | _RAW},
    ),
    ("PUT /v1/catalog/register", _NODE_WRITE, "catalog/register", _NODE | {"Node": "n3"}),
    ("PUT /v1/catalog/register", Endpoint("service:write"), "catalog/register", _NODE | {"Service": {"Service": "a"}}),
    ("PUT /v1/catalog/deregister-everywhere", _NODE_WRITE, "catalog/deregister-everywhere", {"Node": "n2", "ServiceID": "none"}),
    ("PUT /v1/catalog/deregister", _NODE_WRITE, "catalog/deregister", {"Node": "n3"}),
    ("PUT /v1/config", Endpoint("intentions:write"), "config", _INTENTIONS),
    ("PUT /v1/config", Endpoint("mesh:write"), "config", _INGRESS),
    ("PUT /v1/config", Endpoint("service:write mesh:write"), "config", {"Kind": "service-defaults", "Name": "direct"} | _DIRECT),
    ("GET /v1/config/{kind}/{name}", Endpoint("intentions:read"), "config/service-intentions/api", None),
    ("GET /v1/config/{kind}/{name}", Endpoint("mesh:read"), "config/exported-services/default", None),
    ("GET /v1/config/{kind}/{name}", Endpoint("none"), "config/mesh/mesh", None),
    ("GET /v1/history/kv", Endpoint("key:read"), "history/kv?key=app/color", None),
    ("GET /v1/history/objects", Endpoint(filters="service:read"), "history/objects?kind=service-defaults", None),
    ("GET /v1/kv/{key}", Endpoint(filters="key:read"), "kv/app/?recurse", None),
    ("GET /v1/kv/{key}", Endpoint(filters="key:read"), "kv/app/?keys", None),
    ("GET /v1/query/{query}", Endpoint("none"), "query/{unnamed_query}", None),
    ("POST /v1/query", Endpoint("none"), "query", _UNNAMED_QUERY),
    ("POST /v1/query", Endpoint("query:write"), "query", _UNNAMED_QUERY | {"Template": {"Type": "name_prefix_match"}}),
    ("GET /v1/query", Endpoint(filters="acl:write"), "query", None),
    ("PUT /v1/txn", Endpoint(filters="key:read"), "txn", [{"KV": {"Verb": "get", "Key": "app/color"}}]),
    ("PUT /v1/txn", _NODE_WRITE, "txn", [{"Node": {"Verb": "set", "Node": _NODE}}]),
    ("PUT /v1/txn", Endpoint("service:write"), "txn", [{"Service": {"Verb": "set", "Node": "n2", "Service": {"Service": "a"}}}]),
]
"""Endpoint, the permissions that its note states, and the target and body of a request that needs them."""
