"""Requests for every read of the HTTP API with every parameter, and the data that they read.

Reads and parameters come from the OpenAPI description. `<name>` stands for an ID that differs between clusters.
"""

import random
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from discovery.http.openapi.document import build_document
from discovery.http.openapi.operation import READ
from tests.framework.consul import IS_OLD
from tests.unit.http.conftest import ROUTES

from .pairs import AUTH_METHOD, INTENTION, LOGIN, SECRET, Step, entry

# --- Data ---


def node(number: int, distance: float, **meta: str) -> Iterator[Step]:
    name = f"n{number}"
    body = {
        "ID": f"5f1c0000-0000-4000-8000-0000000001{number:02}",
        "Node": name,
        "Address": f"192.0.2.{number}",
        "NodeMeta": meta,
    }
    yield Step("", "PUT catalog/register", body=body | {"Check": {"CheckID": "disk", "Name": "disk", "Status": "passing"}})
    coordinate = {"Vec": [distance] + [0] * 7, "Error": 1, "Height": 0.001}
    yield Step("", "PUT coordinate/update", body={"Node": name, "Coord": coordinate})


def instance(node_name: str, name: str, service_id: str, status: str, tags: str, **fields: Any) -> Step:
    service = {"ID": service_id, "Service": name, "Port": 80, "Tags": list(tags), "Meta": {"id": service_id}, **fields}
    check = {"CheckID": service_id, "Name": name, "ServiceID": service_id, "Status": status}
    body = {"Node": node_name, "Address": "192.0.2.99", "SkipNodeUpdate": True, "Service": service, "Check": check}
    return Step("", "PUT catalog/register", body=body)


INSTANCES: Final = (
    ("n1", "1", "passing", "ab"),
    ("n1", "2", "critical", "a"),
    ("n2", "3", "warning", "b"),
    ("n3", "4", "passing", "c"),
)
KINDS: Final[dict[str, dict[str, Any]]] = {
    "web": {},
    "proxy": {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}},
    "in": {"Kind": "ingress-gateway"},
}
RULES: Final = """node "n1" { policy = "read" } node "n3" { policy = "read" } session "n1" { policy = "read" }
service_prefix "w" { policy = "read" } service_prefix "i" { policy = "read" } key_prefix "a/b" { policy = "read" }"""
LEGACY_DATA: Final = (
    Step("", "PUT acl/create", body={"Name": "old", "Rules": 'key "a" { policy = "read" }'}, saves="legacy"),
    # Consul gives such a token its accessor in the background.
    Step("", "GET acl/token/self?token=<legacy>", r'"AccessorID":"\w', saves="legacy-accessor"),
)
DATA: Final = (
    *node(1, 0.1, zone="a", rack="1"),
    *node(2, 0.5, zone="a", rack="2"),
    *node(3, 0.2, zone="b", rack="1"),
    *(
        instance(node_name, name, name[0] + number, status, tags, **fields)
        for name, fields in KINDS.items()
        for node_name, number, status, tags in INSTANCES
    ),
    instance("n2", "db", "d1", "passing", "c"),
    *(Step("", f"PUT kv/{key}?flags=3", body=key.encode()) for key in ("a", "a/b", "a/b/c", "a/d", "e")),
    Step("", "PUT session/create", body={"Name": "s1", "Node": "n1", "NodeChecks": ["disk"]}, saves="session"),
    Step("", "PUT session/create", body={"Name": "s2", "Node": "n2", "NodeChecks": ["disk"]}),
    Step("", "PUT kv/a/b?acquire=<session>", body=b"locked"),
    Step("", "POST query", body={"Name": "q", "Service": {"Service": "web", "Near": "n1", "Tags": ["!x"]}}, saves="query"),
    entry("proxy-defaults", "global", Config={"protocol": "http"}),
    entry("service-defaults", "web", Protocol="http2"),
    entry("service-defaults", "db", Protocol="grpc"),
    entry("service-resolver", "web", DefaultSubset="v1", Subsets={"v1": {"Filter": "Service.Meta.id == p1"}}),
    entry("ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http2", "Services": [{"Name": "web"}]}]),
    Step("", "POST connect/intentions", body=INTENTION, saves="intention"),
    Step("", "POST connect/intentions", body={**INTENTION, "SourceName": "db", "DestinationName": "web", "Action": "allow"}),
    Step("", "POST connect/intentions", body={**INTENTION, "SourceName": "*", "DestinationName": "web"}),
    Step("", "PUT acl/policy", body={"Name": "p", "Rules": RULES}, saves="policy"),
    Step("", "PUT acl/role", body={"Name": "r", "Policies": [{"Name": "p"}]}, saves="role"),
    Step("", "PUT acl/role", body={"Name": "other", "ServiceIdentities": [{"ServiceName": "db"}]}),
    Step("", "PUT acl/token", body={"SecretID": SECRET, "Description": "t1", "Policies": [{"Name": "p"}]}, saves="token"),
    Step("", "PUT acl/token", body={"Description": "t2", "Roles": [{"Name": "r"}], "Local": True}),
    Step("", "PUT acl/token", body={"Description": "t3", "ServiceIdentities": [{"ServiceName": "db"}]}),
    *(LEGACY_DATA if IS_OLD else ()),
    *(Step("", "PUT acl/auth-method", body={**AUTH_METHOD, "Name": name}) for name in "mn"),
    Step("", "PUT acl/binding-rule", body={"AuthMethod": "m", "BindType": "role", "BindName": "r"}, saves="rule"),
    Step("", "PUT acl/binding-rule", body={"AuthMethod": "n", "BindType": "service", "BindName": "db"}),
    Step("", "POST acl/login", body=LOGIN),
)

# --- Requests ---

NOT_COMPARED: Final = {
    r"agent/(?!connect/)|event/list|acl/templated-polic|openapi\.json|/debug/": "the agent replies without a server",
    r"history/|internal/etcd/|internal/acl/|events/stream|config-entries|operator/(state/|replication|range/)": "only we have it",
    r"internal/ui/(topology|service-health|node-health|changes|kv-search|locks|servers|permissions|splits)": "only we have it",
    r"callers|discovery/prometheus|acl/oidc/methods|internal/ui/(closed-proxies|dns-status|frozen-checks)": "only we have it",
    r"peering|internal/ui/exported-services": "these clusters have no peers; see tests/features/peering/test_real_consul.py",
    r"snapshot": "each binary has its own format",
    **({} if IS_OLD else {r"acl/(info/|list|rules/translate)": "Consul has removed the ACLs from before 1.4"}),
}
"""Reason by the pattern for the start of a path."""
NO_ID: Final = "5f1c0000-0000-4000-8000-00000000dead"
PATH_VALUES: Final = {
    "{service}": ("web", "WEB", "none"),
    "{node}": ("n1", "N1", "none"),
    "{gateway}": ("in", "none"),
    "{state}": ("any", "passing", "critical"),
    "{key}": ("a", "a/", "a/b", "", "none"),
    "policy/name/{name}": ("policy/name/p", "policy/name/none"),
    "role/name/{name}": ("role/name/r", "role/name/none"),
    "auth-method/{name}": ("auth-method/m", "auth-method/none"),
    "{kind}/{name}": ("service-defaults/web", "service-resolver/web", "proxy-defaults/global", "service-defaults/none"),
    "{kind}": ("service-defaults", "ingress-gateway", "service-router"),
    "translate/{accessor}": ("translate/<legacy-accessor>", "translate/<token>"),
    "{accessor}": ("<token>", NO_ID),
    "{secret}": ("<legacy>", NO_ID),
    **{f"{{{name}}}": (f"<{name}>", NO_ID) for name in ("policy", "role", "rule", "session", "query", "intention")},
}
"""Replacements for a part of a path. The first one names an object that exists."""
REQUIRED: Final = {
    "connect/intentions/match": {"by": "destination", "name": "web"},
    "connect/intentions/check": {"source": "db", "destination": "web"},
    "connect/intentions/exact": {"source": "db", "destination": "web"},
}
FLAG: Final = ("",)
VALUES: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("pretty", "stale", "consistent", "leader", "cached", "expanded", "raw", "keys", "recurse"), FLAG),
    **dict.fromkeys(("global", "prefer-zone", "status-times", "pem", "merge-central-config", "weighted"), FLAG),
    **dict.fromkeys(("passing", "connect", "local-only"), ("true", "false")),
    **dict.fromkeys(("source", "destination", "name"), ("web", "db", "*", "none")),
    "dc": ("dc1", "none"),
    "token": (SECRET, "anonymous", NO_ID),
    "max_stale": ("5s", "x"),
    "index": ("1", "999999999"),
    "wait": ("1ms",),
    "near": ("n2", "n3", "none"),
    "node-meta": ("zone:a|rack:1", "zone:b", "zone:none", "zone"),
    "tag": ("a|b", "b", "A", "none"),
    "separator": ("/", "b"),
    "segment": ("none",),
    "limit": ("1", "0"),
    "by": ("source", "x"),
    "compile-dc": ("dc2",),
    "relay-factor": ("1", "9"),
    "policy": ("<policy>", NO_ID),
    "role": ("<role>", NO_ID),
    "authmethod": ("m", "none"),
    "servicename": ("db", "none"),
}
"""Values of each parameter except `filter`. `|` separates the values of a repeated parameter."""
FILTERS: Final = {
    r"catalog/nodes|internal/ui/nodes": ("Meta.zone == b", "Node != n1"),
    r"catalog/services": ("ServiceName == web", "NodeMeta.zone == b"),
    r"catalog/(service|connect)/": ("b in ServiceTags", "NodeMeta.rack == 1"),
    r"catalog/node(-services)?/": ("b in Tags", "Meta.id == w1 or Kind == `connect-proxy`"),
    r"health/(node|checks|state)/": ("b in ServiceTags", "Status != passing"),
    r"health/(service|connect|ingress)|internal/ui/services": (
        "b in Service.Tags",
        "Checks.Status == warning",
        "Node.Node == n3",
    ),
    r"connect/intentions": ("SourceName == db", "Action == deny"),
    r"config/": ("Name == web",),
}
"""Expressions by the pattern for the start of a path."""
INVALID_FILTERS: Final = ("Nonsense == 1", "(")


class Request(NamedTuple):
    path: str
    params: dict[str, str]

    def list_params(self) -> list[tuple[str, str]]:
        params = dict(self.params)
        # Since release 1.10, a stream fills a cache for blocking reads of health too.
        if "cached" in params or self.path.startswith("agent/" if IS_OLD else ("agent/", "health/service/", "health/connect/")):
            # Consul's cache fails if it is still empty at the end of the wait. So name an index below that of the result,
            # which is 1 for what has never existed, and in 1.8.7 also for another letter case.
            index = "0" if self.path.endswith(("none", NO_ID, "WEB", "N1")) else "1"
            params |= {name: value for name, value in (("index", index), ("wait", "30s")) if name in params}
        elif "index" in params:
            # No data changes, so a blocking query ends only at its timeout.
            params["wait"] = "1ms"
        return [(name, each) for name, value in params.items() for each in value.split("|")]

    def __str__(self) -> str:
        query = "&".join(f"{name}={quote(value, safe='<>:/*')}".rstrip("=") for name, value in self.list_params())
        return f"{self.path}?{query}".rstrip("?")


class Read(NamedTuple):
    """Route with the paths to request, and the values of each of its parameters."""

    template: str
    paths: tuple[str, ...]
    values: dict[str, tuple[str, ...]]

    def create_request(self, params: dict[str, str], path: str = "") -> Request:
        return Request(path or self.paths[0], REQUIRED.get(self.template, {}) | params)

    def list_requests(self, rng: random.Random, *, combinations: int, is_short: bool) -> Iterator[Request]:
        """Yield a request for each path, one for each value of each parameter, and random combinations.

        `is_short` leaves all but the first path and value, and the parameters that all reads share, to the combinations.
        """
        count = 1 if is_short else None
        yield from (self.create_request({}, path) for path in self.paths[:count])
        for name, values in self.values.items():
            if not (is_short and name in READ):
                yield from (self.create_request({name: value}) for value in values[:count])
        if "near" in self.values:
            # The token may not read this node.
            yield self.create_request({"near": "n2", "token": SECRET})
        yield from (self.draw(rng) for _ in range(combinations))

    def draw(self, rng: random.Random) -> Request:
        """Return a request with two to four parameters. Later values, which are often invalid, are less likely."""

        def choose(values: tuple[str, ...]) -> str:
            return rng.choices(values, [1 / rank**2 for rank in range(1, len(values) + 1)])[0]

        names = rng.sample(sorted(self.values), min(rng.randint(2, 4), len(self.values)))
        return self.create_request({name: choose(self.values[name]) for name in names}, choose(self.paths))


def list_reads() -> Iterator[Read]:
    """Yield the reads to compare. Fails for a route or a parameter that the tables above lack."""
    for full_path, operations in build_document(ROUTES)["paths"].items():
        template = full_path.removeprefix("/v1/")
        if "get" not in operations or any(re.match(pattern, template) for pattern in NOT_COMPARED):
            continue
        part = max((part for part in PATH_VALUES if part in template), key=len, default="")
        paths = tuple(template.replace(part, value) for value in PATH_VALUES[part]) if part else (template,)
        assert "{" not in paths[0], f"{template} has no values: add it to PATH_VALUES or NOT_COMPARED"
        values = dict(VALUES)
        if expressions := next((each for pattern, each in FILTERS.items() if re.match(pattern, template)), None):
            values["filter"] = (*expressions, *INVALID_FILTERS)
        # These clusters have no peers, and Consul ignores `?peer` at most routes (tests/compatibility/differences.md).
        names = [each["name"] for each in operations["get"]["parameters"] if each["in"] == "query" and each["name"] != "peer"]
        assert set(names) <= values.keys(), (
            f"{template} has no values for {set(names) - values.keys()}: add them to VALUES or FILTERS in {__file__}. "
            "A new parameter may also belong in APPLIED_BY_CLIENT and DIFFERENCES in test_reads.py, in the same directory."
        )
        yield Read(template, paths, {name: values[name] for name in names})
