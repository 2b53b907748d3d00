"""Generated tokens, registrations and transactions with hostile names, sent to real agents.

An agent and a server must decide alike. An oracle compares the state before and after each request, and reports every change that
the token may not make. It shares no code with the agents. The seed is in the name of each test.
The seeds are fixed, because not every seed generates both accepted and rejected requests, which the tests require.
"""

import random
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.plugins.tiers import split_cases

from .helpers import ACL, ROOT, create_token, send

Json = dict[str, Any]
NODE = "c1"
NODE_ID = "aaaaaaaa-2222-3333-4444-555555555555"
NODES = [NODE] * 6 + ["C1", "other"]
NAMES = ["shop", "shop", "shop", "SHOP", "shop-db", "orders", "Orders", "vault", "VAULT", "ΟΣΟ", "οσο", "*"]
IDS = ["", "", "shop", "new", "NEW", "o1", "O1", "vault", "shop-sidecar-proxy"]
CHECK_IDS = ["", "new", "NEW", "service:shop", "service:o1", "SERVICE:O1", "disk", "DISK"]
CONFIGS: list[Json] = [{}] * 5 + [{"protocol": "http"}, {"envoy_tracing_json": "{}"}, {"EnvoyTracingJSON": "{}"}]
VERBS = ["set"] * 5 + ["delete"] * 3 + ["cas", "delete-cas"]
SERVICES = {"shop": "shop", "o1": "orders", "vault": "vault"}
"""Names of the services that exist at first, by ID. Each has a check, and the node has the check `disk`."""


# --- Oracle -----------------------------------------------------------------------------------------------------------


class Token(NamedTuple):
    """Levels of access by resource and name. A name that ends with `*` is a prefix."""

    levels: dict[tuple[str, str], str]
    has_mesh: bool

    def to_rules(self) -> str:
        rules = [
            f'{resource}{"_prefix" if name.endswith("*") else ""} "{name.removesuffix("*")}" {{ policy = "{level}" }}'
            for (resource, name), level in self.levels.items()
        ]
        return "\n".join([*rules, f'mesh = "{"write" if self.has_mesh else "read"}"'])

    def may_write(self, resource: str, name: str) -> bool:
        """Return whether the nearest rule allows it, both for this spelling and without regard to case."""
        for convert in (str, str.casefold):
            rules = {convert(rule): level for (kind, rule), level in self.levels.items() if kind == resource}
            prefixes = [convert(name[:length]) + "*" for length in range(len(name), -1, -1)]
            if next((rules[rule] for rule in (convert(name), *prefixes) if rule in rules), "deny") != "write":
                return False
        return True


class Row(NamedTuple):
    """Node, service or check. `owner` is the resource and name whose rules protect it."""

    owner: tuple[str, str]
    node: str
    content: Json


State = dict[tuple[str, str, str], Row]
"""Rows by kind, node and ID, in lower case."""


def list_rows(node: str, services: Json, checks: list[Json]) -> State:
    ignored = ("CreateIndex", "ModifyIndex", "Node", "ServiceName", "ServiceTags", "Output")
    names = {service["ID"].lower(): service["Service"] for service in services.values()}
    rows = [("service", service["ID"], ("service", service["Service"]), service) for service in services.values()]
    for check in checks:
        owner = ("service", names[check["ServiceID"].lower()]) if check["ServiceID"] else ("node", node)
        rows.append(("check", check["CheckID"], owner, check))
    return {
        (kind, node.lower(), key.lower()): Row(owner, node, {name: row[name] for name in row if name not in ignored})
        for kind, key, owner, row in rows
    }


def read(agent: Agent, path: str) -> Any:
    return agent.http("GET", f"/v1/{path}?token={ROOT}")


def read_agent(agent: Agent) -> State:
    return list_rows(NODE, read(agent, "agent/services"), list(read(agent, "agent/checks").values()))


def read_catalog(server: Agent) -> State:
    state: State = {}
    for node in read(server, "catalog/nodes"):
        name = node["Node"]
        if name != server.name:
            state["node", name.lower(), ""] = Row(("node", name), name, node)
            state |= list_rows(name, read(server, f"catalog/node/{name}")["Services"], read(server, f"health/node/{name}"))
    return state


def find_forbidden(token: Token, before: State, after: State, *, node_may_remove: bool = False) -> Iterator[str]:
    """Yield the changes that `token` may not make. In the catalog, the owner of a node may remove everything from it."""
    for key in before.keys() | after.keys():
        old, new = before.get(key), after.get(key)
        if old is not None and new is not None and old.content == new.content:
            continue
        if old is not None and not (token.may_write(*old.owner) or (node_may_remove and token.may_write("node", old.node))):
            yield f"removed or changed {old}"
        if new is None:
            continue
        if not token.may_write(*new.owner):
            yield f"wrote {new}"
        if new.content.get("Kind") == "connect-proxy":
            proxy = new.content["Proxy"]
            if not token.may_write("service", proxy["DestinationServiceName"]):
                yield f"wrote a proxy for another name: {new}"
            destination = after.get(("service", key[1], proxy.get("DestinationServiceID", "").lower()))
            if destination is not None and not token.may_write(*destination.owner):
                yield f"wrote a proxy for another instance: {new}"
            if "json" in str(proxy).lower() and not token.has_mesh:
                yield f"wrote raw JSON: {new}"


# --- Generators -------------------------------------------------------------------------------------------------------


def generate_token(rng: random.Random) -> Token:
    levels = {("service", rng.choice(["*", "*", "shop*"])): "write"}
    for name in rng.sample(["vault", "Ord*", "o*", "ΟΣ*", "shop-*"], rng.randint(1, 3)):
        levels["service", name] = rng.choice(["deny", "deny", "read", "write"])
    for name in rng.sample(["*", rng.choice(["c1", "C1"]), "other"], rng.choice([0, 0, 1, 2])):
        levels["node", name] = rng.choice(["deny", "write", "write"])
    return Token(levels, has_mesh=rng.random() < 0.3)


def generate_proxy(rng: random.Random, name: str) -> Json:
    return {
        "DestinationServiceName": rng.choice([name, rng.choice(NAMES)]),
        "DestinationServiceID": rng.choice(IDS) or "none",
        "Config": rng.choice(CONFIGS),
        "Upstreams": [{"DestinationName": "orders", "LocalBindPort": 9, "Config": rng.choice(CONFIGS)}],
    }


def generate_service(rng: random.Random) -> Json:
    service = {"ID": rng.choice(IDS), "Service": (name := rng.choice(NAMES)), "Port": rng.randint(1, 9999)}
    return service | ({"Kind": "connect-proxy", "Proxy": generate_proxy(rng, name)} if rng.random() < 0.4 else {})


def generate_check(rng: random.Random, service_id: str) -> Json:
    name = rng.choice(CHECK_IDS[1:])
    return {"CheckID": rng.choice(CHECK_IDS), "Name": name, "ServiceID": service_id, "Notes": str(rng.random())}


def generate_pair(rng: random.Random) -> tuple[str, Json, list[Json]]:
    """Return the path and body of a request to an agent, and the registrations in the catalog that mean the same."""
    if rng.random() < 0.3:
        check = generate_check(rng, rng.choice(IDS))
        return "agent/check/register", check | {"TTL": "1h"}, [{"Check": check}]
    service = generate_service(rng)
    name, service_id = service["Service"], service["ID"] or service["Service"]
    checks = [generate_check(rng, service_id) | {"CheckID": rng.choice(CHECK_IDS[1:])} for _ in range(rng.randint(0, 1))]
    body = {key: value for key, value in service.items() if key != "Service"} | {"Name": name}
    body["Checks"] = [{"CheckID": check["CheckID"], "Notes": check["Notes"], "TTL": "1h"} for check in checks]
    registrations = [{"Service": service, "Checks": checks}]
    if "Kind" not in service and rng.random() < 0.3:
        sidecar = {"Port": 2, "Proxy": generate_proxy(rng, name)}
        check = {"CheckID": f"service:{service_id}-sidecar-proxy"}
        body["Connect"] = {"SidecarService": sidecar | {"Check": check | {"TTL": "1h"}}}
        sidecar |= {"Kind": "connect-proxy", "ID": f"{service_id}-sidecar-proxy", "Service": f"{name}-sidecar-proxy"}
        registrations.append({"Service": sidecar, "Check": check | {"ServiceID": sidecar["ID"]}})
    return "agent/service/register", body, registrations


def generate_catalog_request(rng: random.Random) -> tuple[str, object]:
    """Return the path and body of a request. Its parts are not always valid."""
    node = rng.choice(NODES)

    def service() -> Json:
        return {} if rng.random() < 0.25 else generate_service(rng)

    def check() -> Json:
        return generate_check(rng, rng.choice(IDS)) | {"Node": node, "ServiceName": rng.choice(NAMES)}

    def host() -> Json:
        return {"Node": node, "ID": rng.choice(["", NODE_ID, NODE_ID.upper()]), "Address": rng.choice(["10.0.0.1", "10.0.0.2"])}

    def registration() -> Json:
        parts = rng.sample([("Service", service()), ("Check", check()), ("Checks", [check()])], rng.randint(0, 2))
        return host() | {"SkipNodeUpdate": rng.random() < 0.7} | dict(parts)

    def operation(kind: str) -> Json:
        node_op, service_op = {"Node": host()}, {"Node": node, "Service": service()}
        parts: Json = {"Node": node_op, "Service": service_op, "Check": {"Check": check()}}
        return {kind: parts[kind] | {"Verb": rng.choice(VERBS)}}

    kinds = rng.choice(["Service", "Check", "Node", "Service Check", "Service Check", "Node Service", "Service Service Check"])
    transaction = ("txn", [operation(kind) for kind in kinds.split()])
    removal = {"Node": node, "ServiceID": rng.choice(["", *IDS]), "CheckID": rng.choice(CHECK_IDS)}
    others = [("register", registration()), ("register/bulk", [registration(), registration()]), ("deregister", removal)]
    return rng.choice([transaction] * 4 + [(f"catalog/{path}", body) for path, body in others])


# --- Tests ------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("generated"), 1, clients=1, flags=[f"-hcl={ACL}"])) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Server of another cluster, whose catalog the client agent does not change."""
    with run_agent(tmp_path_factory.mktemp("catalog"), "alone", "-server", "-bootstrap", f"-hcl={ACL}") as agent:
        yield agent


def reset_catalog(server: Agent) -> None:
    ops: list[Json] = [{"Node": {"Verb": "delete", "Node": {"Node": node}}} for node in (NODE, "other")]
    ops.append({"Node": {"Verb": "set", "Node": {"Node": NODE, "ID": NODE_ID, "Address": "10.0.0.1"}}})
    ops.append({"Check": {"Verb": "set", "Check": {"Node": NODE, "CheckID": "disk"}}})
    for key, name in SERVICES.items():
        ops.append({"Service": {"Verb": "set", "Node": NODE, "Service": {"ID": key, "Service": name}}})
        ops.append({"Check": {"Verb": "set", "Check": {"Node": NODE, "CheckID": f"service:{key}", "ServiceID": key}}})
    assert send(server, "txn", ROOT, ops) == 200


def reset_agent(agent: Agent) -> None:
    for kind in ("service", "check"):
        while present := read(agent, f"agent/{kind}s"):
            assert send(agent, f"agent/{kind}/deregister/{quote(min(present))}", ROOT) == 200
    assert send(agent, "agent/check/register", ROOT, {"Name": "disk", "TTL": "1h"}) == 200
    for key, name in SERVICES.items():
        assert send(agent, "agent/service/register", ROOT, {"ID": key, "Name": name, "Check": {"TTL": "1h"}}) == 200


@pytest.mark.parametrize("seed", split_cases(short=range(2), long=range(2, 6)))
def test_agent_and_server_decide_alike(cluster: Cluster, server: Agent, seed: int) -> None:
    rng, agent = random.Random(seed), cluster.clients[0]
    token = generate_token(rng)
    secret = create_token(cluster.servers[0], f"alike-{seed}", token.to_rules())
    create_token(server, f"alike-{seed}", token.to_rules(), secret)
    reset_agent(agent)
    reset_catalog(server)
    state, statuses = read_agent(agent), set()
    for _ in range(40):
        path, body, registrations = generate_pair(rng)
        status = send(agent, path, secret, body)
        statuses.add(status)
        # Only an agent rejects an ID that is in use in another spelling. Both states must stay equal.
        if status != 400:
            bulk = [{"Node": NODE, "SkipNodeUpdate": True} | registration for registration in registrations]
            assert send(server, "catalog/register/bulk", secret, bulk) == status, (token, body)
        before, state = state, read_agent(agent)
        assert status == 200 or state == before, (token, body)
        assert not list(find_forbidden(token, before, state)), (token, body)
    assert {200, 403} <= statuses <= {200, 400, 403}
    # The default checks of a sidecar would change their status by themselves.
    connect = {"SidecarService": {"Name": "vault", "Check": {"TTL": "1h"}}}
    assert send(agent, "agent/service/register", ROOT, {"Name": "shop", "ID": "parent", "Port": 1, "Connect": connect}) == 200
    state = read_agent(agent)
    for kind, _, key in rng.sample(sorted(state), len(state)):
        send(agent, f"agent/{kind}/deregister/{quote(rng.choice([key, key.upper()]))}", secret)
        before, state = state, read_agent(agent)
        assert not list(find_forbidden(token, before, state)), (token, kind, key)


@pytest.mark.parametrize("seed", split_cases(short=range(2), long=range(2, 10)))
def test_accepted_requests_change_only_what_the_token_may_write(server: Agent, seed: int) -> None:
    rng = random.Random(seed)
    token = generate_token(rng)
    secret = create_token(server, f"changes-{seed}", token.to_rules())
    changes = 0
    for _ in range(4):
        reset_catalog(server)
        state = read_catalog(server)
        for _ in range(25):
            path, body = generate_catalog_request(rng)
            # A change by a rejected request shows in the next comparison.
            if send(server, path, secret, body) == 200:
                before, state = state, read_catalog(server)
                changes += state != before
                assert not list(find_forbidden(token, before, state, node_may_remove=True)), (token, path, body)
        assert read_catalog(server) == state
    assert changes
