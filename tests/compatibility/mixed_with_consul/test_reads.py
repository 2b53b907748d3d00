"""Each read, with each of its parameters, gives the same result in mixed clusters and in clusters of one program.

Our server and a real Consul server get the same data. The result of our server is the expected one:
`tests/compatibility/conformance` compares it with the recorded responses of Consul 1.16.4. `READS_SEED` selects other
combinations of parameters.
"""

import json
import os
import random
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import pytest

from tests.framework.agents import Agent
from tests.framework.consul import IS_OLD, ConsulAgent
from tests.framework.installed_programs import needs

from . import messages as newer
from .pairs import SETTINGS, create_pair, fill_in, run_pairs, run_step, wait_for
from .reads import DATA, Read, Request, list_reads

SEED: Final = int(os.environ.get("READS_SEED", "0"))
OURS: Final = "our server"
CONSUL: Final = "Consul's client of Consul's server"
CONSUL_CLIENT: Final = "Consul's client of our server"
OUR_CLIENT: Final = "our client of Consul's server"

DIFFERENCES: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    r"(catalog/services|config/[a-z-]+)\?.*filter=": ((), "the servers of 1.8.7 ignore the filter"),
    r".*[?&]merge-central-config": ((CONSUL_CLIENT, OUR_CLIENT), "1.8.7 lacks the parameter"),
    r".*[?&]prefer-zone": ((CONSUL_CLIENT,), "Consul does not have the parameter"),
    r"health/ingress/.*tag=": ((), "Consul's servers return the instances of the service instead of its gateways"),
    r"health/(connect|ingress)/.*token=anonymous": ((OUR_CLIENT,), "the servers of 1.8.7 return an empty list instead of 403"),
    r"health/(?=.*passing=true).*near=": ((CONSUL_CLIENT,), "Consul's clients change the order when they remove instances"),
    r"health/services|operator/(usage|autopilot/state)|connect/intentions/exact": ((CONSUL_CLIENT,), "1.8.7 lacks the route"),
    r"(acl/token|connect/ca/roots).*[?&](expanded|servicename|pem)": ((CONSUL_CLIENT,), "1.8.7 lacks the parameter"),
    r"acl/policy/(name/none|.*dead)": ((CONSUL_CLIENT,), "1.8.7 returns 403 for an unknown policy"),
    r"connect/intentions/.*dead": ((CONSUL_CLIENT,), "Consul's clients return 500 for an unknown intention"),
    r"agent/connect/ca/leaf.*token=": ((CONSUL_CLIENT,), "Consul's clients return 500 for a missing permission"),
    r"(acl/(info|list)|agent/connect/ca/leaf).*dc=none": ((CONSUL_CLIENT,), "only one of the programs ignores the datacenter"),
    r"operator/keyring": ((CONSUL_CLIENT, OUR_CLIENT), "only the servers of 1.8.7 list keys, for all datacenters"),
    r"coordinate/node/N1": ((OUR_CLIENT,), "Consul's servers repeat the name of the request"),
}
"""Requests for which Consul 1.8.7 may differ, by pattern: the mixed clusters that may have its result instead, and the reason."""
NEWER_DIFFERENCES: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    r"connect/ca/roots.*[?&]pem": ((CONSUL_CLIENT,), "1.16.4 needs the value `true`"),
    r"query/.*dead/execute.*cached": ((CONSUL_CLIENT,), "Consul's cache returns 500 for an unknown query"),
    r"operator/usage": ((OUR_CLIENT,), "the cluster of Consul's server has one more client"),
}
"""Further ones for Consul 1.16.4."""
NOT_SENT: Final = {
    r"query/.*near=none": "the order is random",
    r"(connect/intentions|query)/.*dead.*token=.*dead": "the servers of 1.8.7 look for the object before they check the token",
    r"operator/keyring.*dc=none": "Consul's servers list the keys of all datacenters, whichever one is named",
    r"acl/tokens(?=.*servicename=).*(policy|role|authmethod)=": "our servers reject two filters, but 1.8.7 sees only one",
}
"""Reason by the pattern of a request."""
NOT_SENT_TO_NEWER: Final = {
    r"internal/ui/(gateway-)?services": "our agents summarize services as 1.8.7 does",
    r"acl/token/(self.*token=)?[\w-]*dead": "Consul's client returns 404 for an unknown token of our servers, and we return 403",
    r"operator/usage.*dc=none": "Consul's servers return no counts instead of an error",
}
NEED_NEWER_SERVERS: Final = r"operator/(usage|autopilot/state)"
"""Pattern of the requests that fail at our client of Consul 1.8.7."""

TEXTS: Final = {
    r"(?!5f1c0000)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "<id>",
    r"127\.\d+\.\d+\.\d+": "<address>",
    r"20\d\d-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)": "<time>",
    r"-----BEGIN [^-]+-----[^-]+-----END [^-]+-----(\\n|\n)*": "<pem>",
    r"([0-9a-f]{2}:){19,}[0-9a-f]{2}": "<fingerprint>",
    # Number of members that have a gossip key.
    r'=": ?\d+': '=": 1',
    # Names that have changed since 1.8.7.
    r"\.default\.default\.": ".default.",
    r"Master Token": "Initial Management Token",
    r"Consul CA Primary Cert": "Consul CA Root Cert",
}
"""Replacement by the pattern of a text that differs between two clusters with the same data."""
VARYING_FIELDS: Final = frozenset({
    "CreateIndex", "ModifyIndex", "Index", "LastIndex", "LastTerm", "LastContact", "Hash", "SerialNumber", "CreateTime",
    "ResolvedByAgent", "Version", "NumNodes",
})  # fmt: skip
RELEASE_FIELDS: Final = {
    "": {"consul-virtual"},
    "acl/auth-methods": {"MaxTokenTTL"},
    "acl/tokens": {"SecretID", "Legacy"},
    "connect/ca/configuration": {"RootCertTTL", "RotationPeriod"},
    "discovery-chain/": {"Partition", "ConnectTimeout", "Default", "AutoVirtualIPs"},
    "health/": {"StatusChangedAt"},
    "query/": {"ResultsFilteredByACLs"},
}
"""Fields that either 1.8.7 or we lack, by the start of the path."""
ORDERED: Final = r"catalog/(?!services)|health/|kv/|connect/intentions|query/"
"""Pattern of the paths whose rows have a defined order."""


class Result(NamedTuple):
    status: int
    body: Any = None
    consistency: str | None = None
    """Level in the header of our agents. Consul 1.8.7 sends that header for other routes."""

    def agrees_with(self, other: Result) -> bool:
        # An agent repeats a stale read at the leader if the reply may be older than an earlier one.
        levels = {self.consistency, other.consistency} - {None}
        return self[:2] == other[:2] and (len(levels) < 2 or (self.consistency, other.consistency) == ("leader", "stale"))


def create_failure(request: Request, status: int) -> Result:
    # We return 400 for many mistakes for which Consul returns 500. A request with two mistakes may fail for either one.
    return Result(400 if status == 500 or (status == 403 and len(request.params) > 1) else status)


class Target(NamedTuple):
    agent: Agent
    ids: dict[str, str]

    def read(self, request: Request, ignored: Mapping[str, set[str]] = RELEASE_FIELDS) -> Result:
        is_consul = isinstance(self.agent, ConsulAgent)
        # The cache of 1.8.7 takes these for plain reads of the service. With `consistent`, they are rejected before.
        if (
            is_consul
            and (request.path.startswith("health/ingress/") or "near" in request.params)
            and "consistent" not in request.params
        ):
            request = Request(request.path, {name: value for name, value in request.params.items() if name != "cached"})
        try:
            status, headers, data = self.agent.status_of("GET", "/v1/" + fill_in(str(request), self.ids))
        except OSError as error:
            error.add_note(f"{request} at the {type(self.agent).__name__} {self.agent.name}, with READS_SEED={SEED}")
            raise
        if status != 200:
            return create_failure(request, status)
        # A cache may have read with any level.
        level = None if is_consul or "cached" in request.params else headers.get("X-Consul-Effective-Consistency")
        return Result(status, self.normalize(request, data.decode(), ignored), level)

    def normalize(self, request: Request, text: str, ignored: Mapping[str, set[str]]) -> Any:
        for name, value in self.ids.items():
            text = text.replace(value, f"<{name}>") if value and not value.startswith("5f1c0000") else text
        for pattern, replacement in TEXTS.items():
            text = re.sub(pattern, replacement, text)
        try:
            body = json.loads(text)
        except ValueError:
            return text
        fields = VARYING_FIELDS.union(*(names for start, names in ignored.items() if request.path.startswith(start)))
        return simplify(body, fields, is_ordered=bool(re.match(ORDERED, request.path)))


def simplify(value: Any, ignored: frozenset[str], *, is_ordered: bool) -> Any:
    """Return a document without empty values, which the releases show differently, and without rows that describe a program."""
    if isinstance(value, list):
        rows = [simplify(row, ignored, is_ordered=False) for row in value if not describes_program(row)]
        return (rows if is_ordered else sorted(rows, key=repr)) or None
    if isinstance(value, dict):
        fields = {name: simplify(value[name], ignored, is_ordered=is_ordered) for name in sorted(value.keys() - ignored)}
        return {name: field for name, field in fields.items() if field} or None
    return value


def describes_program(row: Any) -> bool:
    """Return whether a row is a built-in policy, or the entry of an agent in the catalog."""
    if not isinstance(row, dict) or "Voter" in row:
        return False
    node = row["Node"]["Node"] if isinstance(row.get("Node"), dict) else row.get("Node")
    is_built_in = "Description" in row and row.get("Name") in ("global-management", "builtin/global-read-only")
    return is_built_in or node in ("server", "client", "second")


@pytest.fixture(scope="module")
def targets(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Target]]:
    ours, consul_client = create_pair(tmp_path_factory.mktemp("ours"), Agent, ConsulAgent)
    consul, our_client = create_pair(directory := tmp_path_factory.mktemp("consul"), ConsulAgent, Agent)
    second = ConsulAgent(directory, "second", f"-retry-join={consul.address}", SETTINGS)
    ids: dict[Agent, dict[str, str]] = {consul: {}, ours: {}}
    with run_pairs((consul, our_client), (consul, second), (ours, consul_client)):
        for server in ids:
            for step in DATA:
                run_step(server, step, ids[server])
        for server in ids:
            wait_for(server, "coordinate/nodes", lambda rows: {"n1", "n2", "n3"} <= {row["Node"] for row in rows})
            wait_for(server, "operator/autopilot/health", lambda health: health["Healthy"])
        yield {
            OURS: Target(ours, ids[ours]),
            CONSUL_CLIENT: Target(consul_client, ids[ours]),
            CONSUL: Target(second, ids[consul]),
            OUR_CLIENT: Target(our_client, ids[consul]),
        }


def generate(reads: Sequence[Read], *, is_short: bool) -> list[Request]:
    rng, combinations = random.Random(SEED), 1 if is_short else 20
    requests = (request for read in reads for request in read.list_requests(rng, combinations=combinations, is_short=is_short))
    not_sent = "|".join([*NOT_SENT, *(() if IS_OLD else NOT_SENT_TO_NEWER)])
    return [request for request in requests if not re.match(not_sent, str(request))]


def find_faults(request: Request, results: Mapping[str, Result]) -> Iterator[str]:
    differences = [*DIFFERENCES.items(), *({} if IS_OLD else NEWER_DIFFERENCES).items()]
    listed = [mixed for pattern, (mixed, _) in differences if re.match(pattern, str(request))]
    like_consul = {name for mixed in listed for name in (CONSUL, *mixed)}
    for name, result in results.items():
        is_refused = IS_OLD and name == OUR_CLIENT and result.status == 400 and re.match(NEED_NEWER_SERVERS, request.path)
        is_like_consul = name in like_consul and result.agrees_with(results[CONSUL])
        if not (result.agrees_with(results[OURS]) or is_like_consul or is_refused):
            yield describe_fault(request, name, result, results[OURS])


def describe_fault(request: Request, name: str, result: Result, expected: Result) -> str:
    pairs = enumerate(zip(repr(result), repr(expected), strict=False))
    start = max(0, next((position for position, (one, other) in pairs if one != other), 0) - 60)
    return f"{request} at {name}:\n  got      {repr(result)[start:][:200]}\n  expected {repr(expected)[start:][:200]}"


def check_no_faults(faults: Sequence[str], *advice: str) -> None:
    if faults:
        pytest.fail("\n".join([f"{len(faults)} results differ with READS_SEED={SEED}", *faults, *advice]), pytrace=False)


LENGTHS: Final = pytest.mark.parametrize(
    "is_short", [pytest.param(True, id="short"), pytest.param(False, marks=pytest.mark.long, id="all")]
)


def test_every_read_and_parameter_has_values() -> None:
    assert {"catalog/nodes", "connect/intentions"} <= {read.template for read in list_reads()}


@needs("consul")
@LENGTHS
def test_reads_give_the_same_result_in_all_clusters(targets: dict[str, Target], is_short: bool) -> None:
    requests = generate(list(list_reads()), is_short=is_short)
    with ThreadPoolExecutor(len(targets)) as pool:
        columns = list(pool.map(lambda target: [target.read(request) for request in requests], targets.values()))
    rows = [dict(zip(targets, row, strict=True)) for row in zip(*columns, strict=True)]
    faults = [fault for request, row in zip(requests, rows, strict=True) for fault in find_faults(request, row)]
    check_no_faults(faults, f"If a difference is intended, add it to DIFFERENCES in {__file__}")


@needs("consul")
def test_data_shows_the_effect_of_each_selecting_parameter(targets: dict[str, Target]) -> None:
    """Without this, a cluster that ignores a parameter could have the expected result."""
    selecting = {"filter", "tag", "near", "node-meta", "passing", "limit", "policy", "role", "authmethod", "servicename"}
    ours, without_effect = targets[OURS], set()
    for read in list_reads():
        plain = ours.read(read.create_request({}))
        assert plain.status == 200, read.template
        for name in selecting & read.values.keys():
            result = ours.read(read.create_request({name: read.values[name][0]}))
            if result == plain or not result.body:
                without_effect.add(f"{read.template}?{name}")
    # As in Consul: a proxy need not have the tags of its service.
    assert without_effect == {"catalog/connect/{service}?tag", "health/connect/{service}?tag"}


@needs("consul")
@pytest.mark.parametrize(
    ("path", "params", "expected"),
    [
        ("health/service/web", {"filter": "Service.ID == w1"}, ["w1"]),
        ("health/connect/web", {"filter": "Service.ID == none"}, []),
        ("health/connect/web", {"filter": "Service.Meta.id == p1", "index": "1", "near": "_agent"}, ["p1"]),
        ("health/service/web", {"tag": "a|b"}, ["w1"]),
        ("health/ingress/web", {"tag": "a|b"}, ["i1"]),
    ],
    ids=["filter", "no match", "subset of a resolver", "two tags", "tags of gateways"],
)
def test_mixed_clusters_select_instances(
    targets: dict[str, Target], path: str, params: dict[str, str], expected: list[str]
) -> None:
    for name in (CONSUL_CLIENT, OUR_CLIENT):
        status, rows, _ = targets[name].read(Request(path, params))
        assert (status, [row["Service"]["ID"] for row in rows or ()]) == (200, expected), name


# --- Consul 1.16.4 ---

SERVICE: Final = {"ServiceKind": "", "ServiceTag": "", "ServiceAddress": "", "Connect": False, "Ingress": False}
MESSAGES: Final[dict[str, tuple[str, str, str, dict[str, Any]]]] = {
    "catalog/nodes": ("Catalog.ListNodes", "", "Nodes", {}),
    "catalog/services": ("Catalog.ListServices", "", "Services", {}),
    "catalog/service/{service}": ("Catalog.ServiceNodes", "ServiceName", "ServiceNodes", SERVICE),
    "catalog/connect/{service}": ("Catalog.ServiceNodes", "ServiceName", "ServiceNodes", SERVICE | {"Connect": True}),
    "catalog/node/{node}": ("Catalog.NodeServices", "Node", "NodeServices", {}),
    "catalog/node-services/{node}": ("Catalog.NodeServiceList", "Node", "NodeServices", {}),
    "catalog/gateway-services/{gateway}": ("Catalog.GatewayServices", "ServiceName", "Services", SERVICE),
    "health/node/{node}": ("Health.NodeChecks", "Node", "HealthChecks", {}),
    "health/checks/{service}": ("Health.ServiceChecks", "ServiceName", "HealthChecks", SERVICE),
    "health/state/{state}": ("Health.ChecksInState", "State", "HealthChecks", {}),
    "health/service/{service}": ("Health.ServiceNodes", "ServiceName", "Nodes", SERVICE),
    "health/connect/{service}": ("Health.ServiceNodes", "ServiceName", "Nodes", SERVICE | {"Connect": True}),
    "health/ingress/{service}": ("Health.ServiceNodes", "ServiceName", "Nodes", SERVICE | {"Ingress": True}),
    "connect/intentions": ("Intention.List", "", "Intentions", {"Legacy": False}),
    "config/{kind}": ("ConfigEntry.List", "Kind", "Entries", {}),
    "acl/tokens": ("ACL.TokenList", "", "Tokens", {"IncludeLocal": True, "IncludeGlobal": True}),
}
"""Lists that a server selects for a client of 1.16.4: method, field for the end of the path, field of the reply, other fields."""
TEXT_FIELDS: Final = {
    "dc": "Datacenter", "token": "Token", "filter": "Filter", "policy": "Policy", "role": "Role", "authmethod": "AuthMethod",
    "servicename": "ServiceName",
}  # fmt: skip
APPLIED_BY_CLIENT: Final = {
    "pretty", "cached", "leader", "consistent", "max_stale", "wait", "passing", "prefer-zone", "status-times", "weighted",
}  # fmt: skip


def list_newer_requests(*, is_short: bool) -> Iterator[tuple[str, Request]]:
    """Yield the template and the requests of each route in `MESSAGES`."""
    for read in (read for read in list_reads() if read.template in MESSAGES):
        values = {name: each for name, each in read.values.items() if name not in APPLIED_BY_CLIENT}
        yield from ((read.template, request) for request in generate([read._replace(values=values)], is_short=is_short))


def create_newer_message(template: str, request: Request, ids: dict[str, str]) -> dict[str, Any]:
    """Return the message that a client of 1.16.4 sends for a request. It is built by hand, as in `test_hand_built_messages`."""
    _, path_field, _, fields = MESSAGES[template]
    params = {name: fill_in(value, ids) for name, value in request.params.items()}
    tags, meta = (params.pop(name).split("|") if name in params else [] for name in ("tag", "node-meta"))
    message = {
        **newer.READ,
        **fields,
        **({path_field: request.path.rpartition("/")[2]} if path_field else {}),
        **{field: params.pop(name) for name, field in TEXT_FIELDS.items() if name in params},
        "PeerName": "",
        "MergeCentralConfig": params.pop("merge-central-config", None) is not None,
        "AllowStale": params.pop("stale", None) is not None,
        "MinQueryIndex": int(params.pop("index", 0)),
        "MaxQueryTime": 10**6,
        "ServiceTags": tags or None,
        "TagFilter": bool(tags),
        "NodeMetaFilters": dict(pair.partition(":")[::2] for pair in meta) or None,
        "Source": {"Datacenter": "dc1", "Segment": "", "Node": params.pop("near", ""), "NodePartition": "", "Ip": ""},
    }
    assert not params, f"{request}: add {list(params)} to the message, or to APPLIED_BY_CLIENT, in {__file__}"
    return message


def test_every_parameter_is_in_the_messages_of_newer_clients() -> None:
    for template, request in list_newer_requests(is_short=True):
        create_newer_message(template, request, defaultdict(str))


def read_as_newer_client(target: Target, template: str, request: Request) -> Result:
    method, _, reply_field, _ = MESSAGES[template]
    reply = newer.call(target.agent, method, create_newer_message(template, request, target.ids))
    if isinstance(reply, str):
        return create_failure(request, 403 if re.search("ACL not found|Permission denied", reply) else 400)
    rows = (newer.unpack(reply)[-1] if isinstance(reply, bytes) else reply)[reply_field]
    # Times are the only bytes that are compared.
    return Result(200, target.normalize(request, json.dumps(rows, default=lambda _: "<time>"), {}))


@needs("consul")
@LENGTHS
def test_messages_of_newer_clients_give_the_same_result(targets: dict[str, Target], is_short: bool) -> None:
    ours, faults = targets[OURS], []
    for template, request in list_newer_requests(is_short=is_short):
        result, expected = read_as_newer_client(ours, template, request), ours.read(request, {})
        if not result.agrees_with(expected):
            faults.append(describe_fault(request, "the messages of 1.16.4", result, expected))
    check_no_faults(faults)
