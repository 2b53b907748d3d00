"""Short random sequences of writes and reads.

A sequence has one topic, such as `sessions`. Each write is followed by reads that could show its effect. `<session1>` in a path
or a body stands for the ID that an earlier step has saved under that name, because each program chooses its own IDs.
"""

import itertools
import json
import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from discovery.features.mesh.entries.kinds import KINDS
from discovery.http.endpoints.session import SessionBody
from discovery.http.endpoints.txn import Operation
from discovery.model import acl, records
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.rpc.requests import DeregisterRequest, RegisterRequest

from . import bodies, logins
from .bodies import CHECK_IDS, GATEWAYS, KEYS, NODES, SERVICES, SERVICES_OR_ALL, SESSIONS, Bodies, Choice, words
from .registrations import DIALING_TYPES, Registrations, list_checks, list_services
from .variants import FLAGS, vary

MANAGEMENT: Final = "<management>"
"""Token of a step that has all rights."""


class Step(msgspec.Struct, frozen=True, omit_defaults=True):
    """One request. `request` is `METHOD path?query` below `/v1/`, or `DNS name TYPE`."""

    request: str
    endpoint: str
    """The request without its names and parameters. Differences are grouped by it."""
    body: Any = None
    token: str = MANAGEMENT
    agent: str = "server"
    """Agent that gets the request: `server` or `client` of `dc1`, or `remote`, the server of `dc2`."""
    saves: str = ""
    """Name for the ID in the response."""
    watch: Step | None = None
    """Read that waits as a blocking query while this write is sent."""
    watches_directory: bool = False
    """Programs rely on whether `watch` returns, even if its result stays the same."""
    variant: tuple[str, Any] | None = None
    """Request and body in another form. They are sent instead, if Consul accepts them."""

    @property
    def is_write(self) -> bool:
        return not self.request.startswith(("GET ", "DNS "))


_NAMES: Final = {
    "service": words("web web web db db api gate web-sidecar-proxy | WEB consul"),
    # For a name in other letter case, Consul applies only some entries of the service (tests/compatibility/differences.md).
    "chain": words("web web web db db api | gate"),
    "gateway": GATEWAYS,
    "node": Choice(NODES.usual, ("N1",)),
    "key": KEYS,
    "id": words("web db web1 web2 web-sidecar-proxy"),
    "check": words("c1 c2 c3 a service:web service:web1 service:db"),
    "state": words("any passing warning critical | Passing"),
    "session": SESSIONS,
    "name": words("p1 p2 | P1"),
    "method": words("m1 m1 m2"),
    "query_name": words("<query1> <query1> <query1> <query2> q q q1 q-web web | qa Q"),
    **{
        kind: words(f"<{kind}1> <{kind}1> <{kind}2>")
        for kind in ("query", "intention", "policy", "role", "token", "rule", "login")
    },
}
"""Values for the parts of a path that are in braces."""
_PARAMETERS: Final = {
    **dict.fromkeys((*FLAGS, "replace-existing-checks"), Choice(("true",))),
    **dict.fromkeys(("source", "destination", "name"), SERVICES_OR_ALL),
    **dict.fromkeys(("acquire", "release"), SESSIONS),
    "tag": bodies.TAGS,
    "node-meta": words("k:a k:b l:a"),
    "separator": words("/ b"),
    "flags": words("1 42"),
    # The indexes of the programs differ, so only these two have the same meaning in both.
    "cas": words("0 999999999"),
    "by": words("source destination"),
    "enable": words("true true false"),
    "reason": words("a"),
    "note": words("a"),
    "compile-dc": words("dc2"),
    "policy": _NAMES["policy"],
    "role": _NAMES["role"],
    "authmethod": _NAMES["method"],
}
_NEWER_PARAMETERS: Final = frozenset({"expanded", "merge-central-config"})
_ROWS: Final[dict[str, type[msgspec.Struct]]] = {
    "catalog/nodes": records.Node,
    **dict.fromkeys(("catalog/service", "catalog/connect"), records.ServiceNode),
    **dict.fromkeys(("catalog/node", "catalog/node-services", "agent/services"), records.NodeService),
    **dict.fromkeys(("health/service", "health/connect"), records.CheckServiceNode),
    **dict.fromkeys(("health/node", "health/checks", "health/state", "agent/checks"), records.HealthCheck),
}
"""Type of the rows that `?filter` selects, by endpoint."""

# In these templates, a parameter with `!` is always sent, and the others now and then.
_CATALOG_READS: Final = (
    "catalog/nodes node-meta",
    "catalog/services node-meta",
    "catalog/service/{service} tag node-meta stale",
    "catalog/connect/{service} tag merge-central-config",
    "catalog/node/{node}",
    "catalog/node-services/{node} merge-central-config",
    "health/service/{service} tag passing node-meta consistent",
    "health/service/{service} tag passing stale merge-central-config",
    "health/connect/{service} tag passing",
    "health/node/{node}",
    "health/checks/{service} node-meta",
    "health/state/{state} node-meta",
    "DNS",
    "DNS",
    "DNS",
)
_AGENT_READS: Final = (
    "agent/services",
    "agent/checks",
    "agent/service/{id}",
    "agent/health/service/id/{id}",
    "agent/health/service/name/{service}",
)
_KEY_READS: Final = ("kv/{key} raw", "kv/{key} !recurse", "kv/ !recurse", "kv/{key} !keys separator", "kv/ !keys separator")
_SESSION_READS: Final = ("session/list", "session/list", "session/info/{session}", "session/node/{node}", "kv/ !recurse")
_QUERY_READS: Final = (
    "query",
    "query/{query}",
    *["query/{query_name}/execute connect", "query/{query_name}/explain", "DNS query"] * 2,
)
_GATEWAY_READS: Final = (
    *["catalog/gateway-services/{gateway}", "health/ingress/{service}", "health/connect/{service}"] * 2,
    "catalog/connect/{service}",
    "DNS ingress",
    "DNS connect",
)
_INTENTION_READS: Final = (
    "connect/intentions",
    "connect/intentions/{intention}",
    "connect/intentions/match !by !name",
    "connect/intentions/check !source !destination",
)
_NEWER_INTENTION_READS: Final = ("connect/intentions/exact !source !destination", "config/service-intentions")
_ACL_READS: Final = (
    "acl/policies",
    "acl/policy/{policy}",
    "acl/policy/name/{name}",
    "acl/roles policy",
    "acl/role/{role}",
    "acl/role/name/{name}",
    "acl/tokens policy role",
    "acl/token/{token} expanded",
    "acl/token/self",
    "acl/auth-methods",
    "acl/auth-method/{method}",
    "acl/binding-rules authmethod",
    "acl/binding-rule/{rule}",
)
_LOST_IN_TRANSACTIONS: Final = {
    "Node": "Locality",
    "Service": "Kind Proxy Connect TaggedAddresses SocketPath Locality",
    "Check": "Type OutputMaxSize UDP H2PING H2PingUseTLS AliasNode AliasService TTL DisableRedirects",
}
"""Fields that Consul drops in a transaction, while we store them. Each later read would differ."""
_RESOURCES: Final = {
    "key": KEYS,
    "node": words("n1 n2 n server client"),
    "service": words("web db w gate web-sidecar-proxy"),
    "session": NODES,
    "query": words("q q1 web"),
    "agent": words("server client"),
}
_ROUTING_KINDS: Final = ("service-defaults", "proxy-defaults", "service-router", "service-splitter", "service-resolver")
_GATEWAY_KINDS: Final = ("ingress-gateway", "terminating-gateway")
_NEWER_KINDS: Final = ("mesh", "exported-services", "jwt-provider", "api-gateway", "http-route", "tcp-route")
_ENTRY_NAMES: Final = {
    "proxy-defaults": words("global | web"),
    "mesh": words("mesh"),
    "exported-services": words("default | web"),
    "jwt-provider": words("idp"),
    "service-intentions": SERVICES_OR_ALL,
    **dict.fromkeys((*_GATEWAY_KINDS, "api-gateway"), GATEWAYS),
}
_WEIGHTS: Final = {1: Choice(((100,),), ((99,),)), 2: Choice(((50, 50), (100, 0), (33.33, 66.67)), ((33.333, 66.667), (-1, 101)))}

Writer = Callable[[], Step]


class _Sequence:
    """Generator of one sequence."""

    def __init__(self, rng: random.Random, release: str, topic: str) -> None:
        self._rng = rng
        self._is_old = release == "1.8"
        self._bodies = Bodies(rng, release)
        self._topic = topic
        self._agent = rng.choice(("server", "client"))
        # Entries and permissions reach the other datacenter with a delay, and the registrations of an agent do not go there.
        self._is_remote = topic in ("keys", "sessions", "catalog", "queries") and rng.random() < 0.25
        self._has_narrow_token = topic == "acl" or rng.random() < 0.4
        # Consul 1.8 does not stop a removed alias check, which then overwrites the checks of later sequences.
        self._registrations = Registrations(has_node_checks=topic == "agent" and (self._is_old or rng.random() < 0.4))
        self._created: defaultdict[str, list[str]] = defaultdict(list)
        """Names that earlier steps have tried to create, by the part of a path that takes them."""

    def list_steps(self) -> Iterator[Step]:
        if self._has_narrow_token:
            yield Step("PUT acl/policy", "PUT acl/policy", {"Name": "p1", "Rules": self._create_rules()}, saves="policy1")
            yield Step("PUT acl/token", "PUT acl/token", {"Policies": [{"Name": "p1"}]}, saves="token1")
            self._created |= {"policy": ["<policy1>"], "token": ["<token1>"]}
            if self._is_remote:
                # These reads wait until the other datacenter has its copies.
                for kind in ("policy", "token"):
                    yield Step(f"GET acl/{kind}/<{kind}1>", f"GET acl/{kind}", agent="remote")
        first, writers, reads = self._describe_topic()
        yield from first
        for _ in range(self._rng.randint(6, 14)):
            write = self._rng.choice(writers)()
            watch = self._read(self._rng.choice(reads))
            can_block = not re.search(r"DNS|agent/|/(execute|explain|check|self)$", watch.endpoint)
            yield replace(write, watch=watch) if can_block and not write.watch and self._rng.random() < 0.2 else write
            if write.endpoint.startswith("PUT agent/"):
                # These reads also wait until both agents have synced, which later writes may depend on.
                for path in ("catalog/node-services", "health/node"):
                    yield Step(f"GET {path}/{self._agent}", f"GET {path}")
            for _ in range(self._rng.randint(1, 3)):
                yield self._read(self._rng.choice(reads))

    def _describe_topic(self) -> tuple[list[Step], list[Writer], tuple[str, ...]]:
        """Return the steps that prepare the topic, the generators of its writes, and the templates of its reads."""
        catalog = [self._register, self._register, self._register, self._deregister]
        match self._topic:
            case "keys":
                keys = [self._step("PUT kv/{key}", "a", token=MANAGEMENT) for _ in range(3)]
                keys += [Step(f"PUT kv/config/{directory}/a", "PUT kv", "a") for directory in ("app", "db")]
                writers = [self._write_key] * 3 + [self._transact, self._change_setting]
                return self._prepare_sessions() + keys, writers, _KEY_READS
            case "sessions":
                writers = [self._write_session] * 4 + [self._write_key] * 2 + [self._set_status] * 2 + [self._deregister]
                return self._prepare_sessions(), writers, _SESSION_READS
            case "catalog":
                return [self._register_plain("web")], [*catalog, self._transact], _CATALOG_READS
            case "agent":
                return [self._prepare_agent()], [self._write_at_agent], _AGENT_READS * 2 + _CATALOG_READS
            case "queries":
                instances = [self._register_plain(name) for name in ("web", "web", "db")]
                return (
                    [*instances, self._create_query(), self._create_query()],
                    [self._write_query] * 4 + [self._register, self._write_session],
                    _QUERY_READS,
                )
            case "routing":
                reads = (*(f"config/{kind}" for kind in _ROUTING_KINDS), *["discovery-chain/{chain} compile-dc"] * 7)
                return self._prepare_protocol() + self._prepare_subsets(), [lambda: self._write_entry(_ROUTING_KINDS)], reads
            case "gateways":
                return *self._describe_gateways(), (*_GATEWAY_READS, *(f"config/{kind}" for kind in _GATEWAY_KINDS))
            case "intentions":
                reads = _INTENTION_READS + (() if self._is_old else _NEWER_INTENTION_READS)
                # After a write by name, Consul drops the IDs of a destination's intentions, and we keep them.
                if self._is_old or self._rng.random() < 0.3:
                    return [], [self._write_intention_by_id], reads
                kinds = (*["service-intentions"] * 4, "service-defaults", "jwt-provider")
                return self._prepare_protocol(), [self._write_intention_by_name, lambda: self._write_entry(kinds)], reads
            case "entries":
                kinds = _ROUTING_KINDS + _GATEWAY_KINDS if self._is_old else _NEWER_KINDS
                return self._prepare_protocol(), [lambda: self._write_entry(kinds)], tuple(f"config/{kind}" for kind in kinds)
            case "logins":
                settings = {"Name": "m1", "Type": "jwt", "Config": logins.create_settings()}
                method = Step("PUT acl/auth-method", "PUT acl/auth-method", settings)
                role = Step("PUT acl/role", "PUT acl/role", {"Name": "p1"}, saves="role1")
                writers = [self._log_in] * 8 + [self._bind, self._log_out]
                return [method, role, self._bind(), self._bind()], writers, ("acl/tokens authmethod",)
            case _:
                method = self._step("PUT acl/auth-method", self._create_method("m1"), token=MANAGEMENT)
                writers = [self._write_acl] * 4 + [self._write_key, self._register]
                role = self._step("PUT acl/role", self._create_holder(acl.AclRole, Name="p1"), saves="role", token=MANAGEMENT)
                return [method, role], writers, (*_ACL_READS, "kv/ !recurse", "catalog/services", "catalog/nodes")

    # --- Requests ---

    def _step(self, template: str, body: Any = None, *, saves: str = "", token: str | None = None) -> Step:
        """Return a step for a template such as `DELETE kv/{key} recurse cas`."""
        rng = self._rng
        method, path, *optional = template.split()
        endpoint = "/".join(part for part in path.split("/") if part and not part.startswith("{"))
        names = _NAMES | {part: Choice(tuple(known), _NAMES[part].usual) for part, known in self._created.items() if known}
        names |= {"node": words(self._agent)} if self._topic == "agent" else {}
        path = "/".join(quote(names[part[1:-1]].draw(rng), "/<>:") if "{" in part else part for part in path.split("/"))
        sent = [name.lstrip("!") for name in optional if name.startswith("!") or rng.random() < 0.2]
        parameters = {name: _PARAMETERS[name].draw(rng) for name in sent if not (self._is_old and name in _NEWER_PARAMETERS)}
        if endpoint in _ROWS and rng.random() < 0.15:
            parameters["filter"] = self._bodies.create_filter(_ROWS[endpoint])
        agent = self._agent
        # A query is executed in `dc1`, and can fail over to the instances in `dc2`.
        if self._is_remote and (self._topic != "queries" or (endpoint.startswith("catalog") and rng.random() < 0.7)):
            # Consul 1.16 creates a session in another datacenter only through a server.
            agent = rng.choice(("server" if endpoint == "session/create" else agent, "remote"))
            if endpoint in ("catalog/register", "catalog/deregister"):
                body = body | {"Datacenter": "dc2"}
            else:
                parameters["dc"] = "dc2"
        if token is None:
            narrow = ["<token1-secret>"] * 8 + ["<token2-secret>"] * (self._topic == "acl") + [""]
            token = rng.choice(narrow) if self._has_narrow_token and rng.random() < 0.3 else MANAGEMENT
        request = f"{method} {path}?{urlencode(parameters, safe='<>:/*')}".rstrip("?")
        name = f"{saves}{len(self._created[saves]) % 2 + 1}" if saves else ""
        if saves:
            self._created[saves].append(f"<{name}>")
        return Step(request, f"{method} {endpoint}", body, token, agent, name)

    def _read(self, template: str) -> Step:
        return self._look_up(template[4:]) if template.startswith("DNS") else self._step(f"GET {template}")

    def _look_up(self, kind: str) -> Step:
        rng = self._rng
        kind = kind or rng.choice(("service", "service", "service", "node", "connect", "reverse"))
        service, tag = _NAMES["service"].draw(rng), bodies.TAGS.draw(rng)
        if kind == "reverse":
            return Step(f"DNS {rng.choice('123')}.7.0.127.in-addr.arpa PTR", "DNS reverse", agent=self._agent)
        names = {
            "service": (service, service, f"{tag}.{service}", f"_{service}._{rng.choice((tag, 'tcp'))}"),
            "node": (_NAMES["node"].draw(rng),),
            "query": ("q", "q", "q1", "q-web", "qa", "web"),
        }.get(kind, (service,))
        datacenter = ".dc2" if self._is_remote and kind != "query" else rng.choice(("", "", ".dc1"))
        record_type = rng.choice(("A", "A", "AAAA", "SRV", "SRV", "ANY", "TXT"))
        return Step(f"DNS {rng.choice(names)}.{kind}{datacenter}.consul {record_type}", f"DNS {kind}", agent=self._agent)

    def _choose(self, *options: tuple[int, Writer]) -> Step:
        """Call one of the generators, each of which comes with its weight."""
        return self._rng.choices([writer for _, writer in options], [weight for weight, _ in options])[0]()

    # --- Catalog and agent ---

    def _create_service(self, record: type[msgspec.Struct], name_field: str) -> dict[str, Any]:
        """Return a service whose name and proxy usually fit its kind."""
        rng, create = self._rng, self._bodies.create
        kind = rng.choice(("",) * 6 + ("connect-proxy", "connect-proxy", "gateway", "anything"))
        if kind == "connect-proxy":
            proxy = create(records.Proxy, DestinationServiceName=SERVICES.draw(rng))
            return create(record, Kind=kind, Proxy=proxy, Connect=None, **{name_field: "web-sidecar-proxy"})
        if kind == "gateway":
            kind = rng.choice((*_GATEWAY_KINDS, "mesh-gateway"))
            return create(record, Kind=kind, Connect=None, **{name_field: GATEWAYS.draw(rng)})
        return create(record) if kind else create(record, Kind=None, Proxy=None)

    def _register(self) -> Step:
        body = self._bodies.create(RegisterRequest)
        if "Service" in body:
            service = body["Service"] = self._create_service(records.NodeService, "Service")
            service.get("Connect", {}).pop("SidecarService", None)
        for check in [body.get("Check", {}), *body.get("Checks", ())]:
            if self._rng.random() < 0.9:
                check.pop("Node", None)
            if "ServiceID" in check and "Service" in body and self._rng.random() < 0.8:
                check["ServiceID"] = body["Service"].get("ID") or body["Service"].get("Service", "")
        return self._step("PUT catalog/register", body)

    def _register_plain(self, name: str, **fields: Any) -> Step:
        node = NODES.draw(self._rng)
        service = {"Service": name, "Port": 80, "Tags": [bodies.TAGS.draw(self._rng)], **fields}
        check = {"CheckID": "c1", "Name": "a", "Status": self._rng.choice(bodies.STATES.usual)}
        body = {"Node": node, "Address": f"127.0.7.{node[1]}", "Service": service, "Check": check}
        return self._step("PUT catalog/register", body, token=MANAGEMENT)

    def _deregister(self) -> Step:
        return self._step("PUT catalog/deregister", self._bodies.create(DeregisterRequest))

    def _transact(self) -> Step:
        operations = [self._bodies.create(Operation) for _ in range(self._rng.choice((1, 1, 2, 3)))]
        for operation in operations:
            # The other verbs often fail, and then the transaction has no effect.
            for part in operation.values() if self._rng.random() < 0.4 else ():
                part["Verb"] = "set"
            if "Check" in operation.get("Check", {}):
                operation["Check"]["Check"].setdefault("Node", NODES.draw(self._rng))
            # Consul would fill in the datacenter of the agent.
            if self._is_remote and "Node" in operation.get("Node", {}):
                operation["Node"]["Node"].setdefault("Datacenter", "dc2")
            for kind, lost in _LOST_IN_TRANSACTIONS.items():
                record = operation.get(kind, {}).get(kind, {})
                for part, name in itertools.product((record, record.get("Definition", {})), lost.split()):
                    part.pop(name, None)
        return self._step("PUT txn", operations)

    def _prepare_check(self, check: dict[str, Any]) -> dict[str, Any]:
        """Give a check that dials its target an interval. It starts as critical, which is also the result of its first run."""
        if check.keys() & DIALING_TYPES:
            check.pop("Status", None)
            check.setdefault("Interval", "1h")
        elif self._rng.random() < 0.9:
            check.pop("Interval", None)
        return check

    def _create_definition(self) -> dict[str, Any]:
        service = self._create_service(ServiceSpec, "Name")
        definitions = [service]
        if "SidecarService" in service.get("Connect", {}) and self._rng.random() < 0.6:
            definitions.append(self._bodies.create(ServiceSpec, Kind=None, ID=None, Name=None, Connect=None))
            service["Connect"]["SidecarService"] = definitions[1]
        for definition in definitions:
            # Consul's agent replaces these by the extensions of the config entries.
            definition.get("Proxy", {}).pop("EnvoyExtensions", None)
            for check in [definition.get("Check", {}), *definition.get("Checks", ())]:
                self._prepare_check(check).pop("ID", None)
        return service

    def _prepare_agent(self) -> Step:
        """Register the first service. Half of them have a sidecar, which takes most of its fields from the service."""
        if self._rng.random() < 0.5:
            return self._register_at_agent()
        sidecar = {"Check": {"TTL": "1h"}} if self._is_old else {}
        connect = {"SidecarService": sidecar}
        return self._register_at_agent(
            self._bodies.create(ServiceSpec, Kind=None, Proxy=None, Check=None, Checks=None, Connect=connect)
        )

    def _register_at_agent(self, given: dict[str, Any] | None = None) -> Step:
        service, replaces_checks = given or self._create_definition(), self._rng.random() < 0.2
        if not self._registrations.admit_service(service, replaces_checks=replaces_checks):
            return self._register_at_agent()
        for service_id, definition in list_services(service).items():
            self._created["id"].append(service_id)
            self._created["check"] += [key for key, check in list_checks(service_id, definition).items() if "TTL" in check]
        return self._step("PUT agent/service/register" + " !replace-existing-checks" * replaces_checks, service)

    def _register_check(self) -> Step:
        check = self._prepare_check(self._bodies.create(CheckSpec, ID=CHECK_IDS.draw(self._rng), CheckID=None))
        if self._rng.random() < 0.5 or not self._registrations.has_node_checks:
            check["ServiceID"] = self._rng.choice(self._created["id"])
        if not self._registrations.admit_check(check.get("ServiceID", ""), check["ID"], check):
            return self._write_at_agent()
        self._created["check"].append(check["ID"])
        return self._step("PUT agent/check/register", check)

    def _switch_maintenance(self) -> Step:
        service_id = self._rng.choice(self._created["id"])
        self._registrations.begin_maintenance(service_id)
        step = self._step(f"PUT agent/service/maintenance/{service_id} !enable reason")
        return replace(step, endpoint="PUT agent/service/maintenance")

    def _write_at_agent(self) -> Step:
        rng, step = self._rng, self._step
        return self._choose(
            (8, self._register_at_agent),
            (3, self._register_check),
            (2, lambda: step("PUT agent/service/deregister/{id}")),
            (1, lambda: step("PUT agent/check/deregister/{check}")),
            (2, lambda: step(f"PUT agent/check/{rng.choice(('pass', 'warn', 'fail'))}/{{check}} note")),
            (1, lambda: step("PUT agent/check/update/{check}", {"Status": bodies.STATES.draw(rng), "Output": "b"})),
            (1, self._switch_maintenance),
            (2 * self._registrations.has_node_checks, lambda: step("PUT agent/maintenance !enable reason")),
        )

    # --- Keys, sessions and queries ---

    def _prepare_sessions(self) -> list[Step]:
        # Consul removes a node that has the check `serfHealth` but no agent, at some time within a minute.
        checks = [{"CheckID": name, "Name": "a", "Status": "passing"} for name in ("c1", "c2", "c3")]
        node = {"Node": "n1", "Address": "127.0.7.1", "Checks": checks}
        create = self._step("PUT session/create", self._create_session(), saves="session", token=MANAGEMENT)
        return [self._step("PUT catalog/register", node, token=MANAGEMENT), create]

    def _create_session(self) -> dict[str, Any]:
        # A lock-delay would last beyond the sequence.
        body = self._bodies.create(SessionBody, LockDelay="0s", Node=words("n1 | n2").draw(self._rng))
        if not body.keys() & {"Checks", "NodeChecks", "ServiceChecks"}:
            # Only the node of an agent has the default check.
            return body | {"Node": "remote" if self._is_remote and self._topic != "queries" else "server"}
        if self._rng.random() < 0.9:
            body.setdefault("NodeChecks", ["c2"])
        # In these cases Consul drops the checks of one field, and we keep them (tests/compatibility/differences.md).
        if "NodeChecks" in body and (not body["NodeChecks"] or body.get("Checks") in ([], ["serfHealth"])):
            body.pop("Checks", None)
        return body

    def _write_session(self) -> Step:
        return self._choose(
            (4, lambda: self._step("PUT session/create", self._create_session(), saves="session")),
            (1, lambda: self._step("PUT session/destroy/{session}")),
            (1, lambda: self._step("PUT session/renew/{session}")),
        )

    def _set_status(self) -> Step:
        check = {
            "CheckID": CHECK_IDS.draw(self._rng),
            "Name": "a",
            "Status": self._rng.choice(("critical", "warning", "passing")),
        }
        return self._step("PUT catalog/register", {"Node": "n1", "Address": "127.0.7.1", "Check": check})

    def _write_key(self) -> Step:
        value = self._rng.choice(("a", "b", ""))
        return self._choose(
            (3, lambda: self._step("PUT kv/{key} flags cas", value)),
            (3, lambda: self._step("PUT kv/{key} !acquire flags", value)),
            (1, lambda: self._step("PUT kv/{key} !release flags", value)),
            (1, lambda: self._step("DELETE kv/{key} cas")),
            (1, lambda: self._step("DELETE kv/{key} !recurse")),
        )

    def _change_setting(self) -> Step:
        """Write a key while a directory is watched, as Spring Cloud Consul does. Only `app/` and `db/` have keys."""
        rng = self._rng
        directory = rng.choice(("app", "db", "db", "shop", "app,dev"))
        watch = Step(f"GET kv/config/{directory}/?{rng.choice(('recurse', 'keys'))}", "GET kv", agent=self._agent)
        if rng.random() < 0.3:
            return Step("DELETE kv/config/app/b", "DELETE kv", watch=watch, watches_directory=True)
        return Step(f"PUT kv/config/app/{rng.choice('ab')}", "PUT kv", rng.choice("abc"), watch=watch, watches_directory=True)

    def _create_query(self, template: str = "POST query") -> Step:
        query = self._bodies.create(records.PreparedQuery)
        if not self._created["session"]:
            query.pop("Session", None)
        if not self._created["query"]:
            query["Name"] = "q"
        if self._is_remote:
            failover = self._bodies.create(records.QueryFailover, Datacenters=["dc2"], Targets=None)
            query.setdefault("Service", {})["Failover"] = failover
        return self._step(template, query, saves="query" if template == "POST query" else "")

    def _write_query(self) -> Step:
        return self._choose(
            (3, self._create_query),
            (2, lambda: self._create_query("PUT query/{query}")),
            (1, lambda: self._step("DELETE query/{query}")),
        )

    # --- Config entries and intentions ---

    def _prepare_protocol(self) -> list[Step]:
        defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
        return [Step("PUT config", "PUT config/proxy-defaults", defaults)] if self._rng.random() < 0.7 else []

    def _prepare_subsets(self) -> list[Step]:
        resolver = {"Kind": "service-resolver", "Subsets": {"v1": {"OnlyPassing": True}, "v2": {}}}
        names = [name for name in ("web", "db") if self._rng.random() < 0.7]
        return [Step("PUT config", "PUT config/service-resolver", resolver | {"Name": name}) for name in names]

    def _write_entry(self, kinds: tuple[str, ...], name: str = "") -> Step:
        rng = self._rng
        kind = rng.choice(kinds)
        name = name or _ENTRY_NAMES.get(kind, Choice(SERVICES.usual, ("*",))).draw(rng)
        if rng.random() < 0.15:
            delete = self._step(f"DELETE config/{kind}/{name}" + ("" if self._is_old else " cas"))
            return replace(delete, endpoint=f"DELETE config/{kind}")
        entry = self._bodies.create(KINDS[kind], Kind=kind, Name=None if kind == "mesh" else name)
        if kind == "service-defaults" and entry.keys() - bodies.list_fields(KINDS[kind], "1.8").keys():
            # Without a protocol, only Consul assumes TCP (see differences.md), and all later chains would differ.
            entry.setdefault("Protocol", bodies.PROTOCOLS.draw(rng))
        if splits := entry.get("Splits"):
            entry["Splits"] = [
                split | {"Weight": weight} for split, weight in zip(splits, _WEIGHTS[len(splits)].draw(rng), strict=True)
            ]
        for linked in entry.get("Services", ()) if kind == "terminating-gateway" else ():
            if linked.keys() & {"CertFile", "KeyFile"} and rng.random() < 0.8:
                linked |= {"CAFile": "a", "CertFile": "a", "KeyFile": "b"}
        for override in entry.get("UpstreamConfig", {}).get("Overrides", ()):
            override.setdefault("Name", SERVICES.draw(rng))
        return replace(self._step("PUT config" + (" !cas" if rng.random() < 0.05 else ""), entry), endpoint=f"PUT config/{kind}")

    def _describe_gateways(self) -> tuple[list[Step], list[Writer]]:
        """Return the first steps and the writers of a sequence on gateways. They avoid two cases in differences.md.

        Each gateway keeps one kind, because Consul treats any instance with the name of the entry as the gateway. The catalog
        does not change under a wildcard, because the services that Consul links to it depend on the order of the writes.
        """
        rng, register = self._rng, self._register_plain
        kinds = {name: rng.choice(_GATEWAY_KINDS) for name in ("gate", "gate2")}
        has_wildcards = rng.random() < 0.4
        # A wildcard of Consul 1.8 covers all services. Ours covers those inside the mesh or outside it, depending on its kind.
        if has_wildcards and self._is_old:
            kinds["gate2"] = kinds["gate"]

        def register_gateway(name: str) -> Step:
            return register(name, Kind=kinds[name])

        def register_sidecar(name: str) -> Step:
            return register(f"{name}-sidecar-proxy", Kind="connect-proxy", Proxy={"DestinationServiceName": name})

        def write_gateway() -> Step:
            name = GATEWAYS.draw(rng)
            step = self._write_entry((kinds[name],), name)
            for port, listener in enumerate((step.body or {}).get("Listeners", ()) if rng.random() < 0.8 else (), 80):
                services = {service.get("Name"): service for service in listener.get("Services", ())}
                listener |= {"Port": port, "Protocol": "http", "Services": list(services.values())}
            return write_gateway() if '"Name": "*"' in json.dumps(step.body) and not has_wildcards else step

        def write_defaults() -> Step:
            step = self._write_entry(("service-defaults",))
            return write_defaults() if has_wildcards and "Destination" in (step.body or ()) else step

        first = [*self._prepare_protocol(), *map(register_gateway, kinds), register("web")]
        writers: list[Writer] = [write_gateway] * 5 + [write_defaults]
        if has_wildcards:
            has_terminating = "terminating-gateway" in kinds.values()
            first.append(register("db", Connect={"Native": not (has_terminating and self._is_old)}))
            return first if has_terminating else [*first, register_sidecar("web")], writers
        return first, [
            *writers,
            lambda: register(SERVICES.draw(rng), Connect={"Native": rng.random() < 0.4}),
            lambda: register_sidecar(SERVICES.draw(rng)),
            lambda: register_gateway(GATEWAYS.draw(rng)),
            self._deregister,
        ]

    def _create_intention(self) -> dict[str, Any]:
        optional = self._rng.choice(({}, {}, {"Description": "a"}, {"Meta": {"k": "a"}}, {"SourceType": "consul"}))
        return {"Action": bodies.VALUES["Action"].draw(self._rng), **optional}

    def _write_intention_by_id(self) -> Step:
        rng, step, has_ids = self._rng, self._step, bool(self._created["intention"])
        body = self._create_intention() | {"SourceName": SERVICES_OR_ALL.draw(rng), "DestinationName": SERVICES_OR_ALL.draw(rng)}
        return self._choose(
            (4, lambda: step("POST connect/intentions", body, saves="intention")),
            (2 * has_ids, lambda: step("PUT connect/intentions/{intention}", body)),
            (has_ids, lambda: step("DELETE connect/intentions/{intention}")),
        )

    def _write_intention_by_name(self) -> Step:
        return self._choose(
            (3, lambda: self._step("PUT connect/intentions/exact !source !destination", self._create_intention())),
            (1, lambda: self._step("DELETE connect/intentions/exact !source !destination")),
        )

    # --- Access control ---

    def _create_rules(self) -> str:
        rng, rules = self._rng, {}
        for resource, names in _RESOURCES.items():
            selectors = [f'{resource}_prefix ""'] * (rng.random() < 0.7)
            selectors += [f'{resource}{rng.choice(("", "_prefix"))} "{names.draw(rng)}"' for _ in range(rng.randint(0, 2))]
            for selector in selectors:
                levels = [f'policy = "{rng.choice(("write", "write", "read", "read", "deny"))}"']
                if resource == "service" and rng.random() < 0.4:
                    levels.append(f'intentions = "{rng.choice(("write", "read", "deny"))}"')
                rules[selector] = f"{{ {' '.join(levels)} }}"
        for resource in ("operator", "acl") if self._is_old else ("operator", "acl", "mesh"):
            if rng.random() < 0.3:
                rules[resource] = f'= "{rng.choice(("write", "read", "deny"))}"'
        return "\n".join(f"{selector} {rule}" for selector, rule in rules.items())

    def _create_method(self, name: str) -> dict[str, Any]:
        settings = logins.JWT_SETTINGS | {"ClaimMappings": {"a": "a"}, "ListClaimMappings": {"c": "c"}}
        return self._bodies.create(acl.AuthMethod, Name=name, Type="jwt", Config=settings)

    def _bind(self) -> Step:
        return self._step("PUT acl/binding-rule", logins.create_rule(self._rng, "m1"), saves="rule", token=MANAGEMENT)

    def _log_in(self) -> Step:
        body = {
            "AuthMethod": "m1",
            "BearerToken": logins.create_claims(self._rng),
            **self._rng.choice(({}, {"Meta": {"k": "a"}})),
        }
        return self._step("POST acl/login", body, saves="login", token="")

    def _log_out(self) -> Step:
        return self._step("POST acl/logout", token=f"<login{self._rng.choice('12')}-secret>")

    def _create_holder(self, record: type[msgspec.Struct], **given: Any) -> dict[str, Any]:
        """Return a token or role."""
        holder = self._bodies.create(record, **given)
        identities = holder.get("ServiceIdentities", [])
        for identity in identities:
            # Consul keeps a datacenter that is named twice.
            identity["Datacenters"] = list(dict.fromkeys(identity.get("Datacenters", ())))
        if self._is_old and identities:
            # Consul 1.8 merges two identities of one service otherwise than 1.16.
            holder["ServiceIdentities"] = list({identity.get("ServiceName"): identity for identity in identities}.values())
        return holder

    def _write_acl(self) -> Step:
        create, method = self._bodies.create, _NAMES["method"].draw(self._rng)
        kind = self._rng.choice(("policy", "role", "token", "token", "rule", "method"))
        path, body = {
            "policy": lambda: ("acl/policy", create(acl.AclPolicy, Rules=self._create_rules())),
            "role": lambda: ("acl/role", self._create_holder(acl.AclRole)),
            "token": lambda: ("acl/token", self._create_holder(acl.AclToken)),
            "rule": lambda: ("acl/binding-rule", create(acl.BindingRule, AuthMethod=method)),
            "method": lambda: ("acl/auth-method", self._create_method(method)),
        }[kind]()
        return self._choose(
            (4, lambda: self._step(f"PUT {path}", body, saves="" if kind == "method" else kind)),
            (3 * bool(self._created[kind]), lambda: self._step(f"PUT {path}/{{{kind}}}", body)),
            (3 * (kind == "method"), lambda: replace(self._step(f"PUT {path}/{method}", body), endpoint=f"PUT {path}")),
            (1, lambda: self._step(f"DELETE {path}/{{{kind}}}")),
            (kind == "token", lambda: self._step("PUT acl/token/{token}/clone", {"Description": "b"}, saves="token")),
        )


TOPICS: Final = (
    "keys", "sessions", "catalog", "agent", "queries", "routing", "gateways", "intentions", "entries", "acl", "logins",
)  # fmt: skip


def create_sequence(seed: str, topic: str, release: str) -> list[Step]:
    """Return the steps of a seed. `release` is that of Consul, `1.8` or `1.16`: the steps use only what it has."""
    rng = random.Random(f"{seed} {topic}")
    steps = list(_Sequence(rng, release, topic).list_steps())
    share = rng.choice((0, 0.3, 0.6))
    for position, step in enumerate(steps):
        if rng.random() < share and (variant := vary(rng, step.request, step.body, release)) != (step.request, step.body):
            steps[position] = replace(step, variant=variant)
    return steps
