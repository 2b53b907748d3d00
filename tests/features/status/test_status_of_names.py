"""`discovery status NAME` says "is in DNS" exactly when a real lookup at that agent returns an instance."""

import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from dnslib import QTYPE, RCODE

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, current_back_end, run_agent
from tests.framework.plugins.tiers import split_cases
from tests.framework.waiting import until

_ROOT = "root-secret"
_READ_SERVICES, _READ_NODES = 'service_prefix "" { policy = "read" }', 'node_prefix "" { policy = "read" }'
_RULES = {
    "all": (_READ_SERVICES, _READ_NODES),
    "public": (_READ_SERVICES, _READ_NODES, 'node "hidden" { policy = "deny" }', 'service "vault" { policy = "deny" }'),
    "web": ('service "web" { policy = "read" }', _READ_NODES, 'query_prefix "" { policy = "read" }'),
}
_SETTINGS = f"""-hcl=
primary_datacenter = "dc1"  domain = "corp.test"  alt_domain = "alt"  connect {{ enabled = true }}
acl {{ enabled = true  default_policy = "deny"  enable_token_replication = true
  tokens {{ initial_management = "{_ROOT}"  agent = "{_ROOT}"  replication = "{_ROOT}" }} }}
"""
_NODES = {"n1": "10.0.0.1", "n.2": "10.0.0.2", "n6": "2001:db8::6", "ext": "db.example.com", "hidden": "10.9.9.9"}
_SERVICES = ("web", "api", "vault")
_TAGS = ("blue", "Green", "eu.v2")
_BAD_ADDRESS = "10.0.0.5:80"
_HOSTS = ("www.example.com", _BAD_ADDRESS, "n1.node.corp.test", "gone.node.corp.test", "a..b")


class Site:
    """A server in each of two datacenters, and a client agent in the first one that receives the commands and lookups."""

    def __init__(self, servers: list[Agent], client: Agent, file: Path) -> None:
        self.servers, self.client, self._file = servers, client, file
        self.tokens = {name: self._create_token(name, rules) for name, rules in _RULES.items()}
        for token in self.tokens.values():
            self._wait_for_replication(token)

    def call(self, method: str, path: str, body: object = None, datacenter: str = "dc1") -> Any:
        return self.client.http(method, f"/v1/{path}?token={_ROOT}&dc={datacenter}", body)

    def _create_token(self, name: str, rules: tuple[str, ...]) -> str:
        self.call("PUT", "acl/policy", {"Name": name, "Rules": "\n".join(rules)})
        return str(self.call("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"])

    def _wait_for_replication(self, token: str) -> None:
        until(lambda: self.client.status_of("GET", f"/v1/catalog/nodes?dc=dc2&token={token}")[2].count(b"s2"), "the token in dc2")

    def reset(self, dns_token: str, **dns_config: object) -> None:
        for datacenter in ("dc1", "dc2"):
            for node in _NODES:
                self.call("PUT", "catalog/deregister", {"Node": node}, datacenter)
        for query in self.call("GET", "query"):
            self.call("DELETE", f"query/{query['ID']}")
        self._file.write_text(json.dumps({"dns_config": dns_config, "acl": {"tokens": {"dns": dns_token}}}))
        self.call("PUT", "agent/reload")

    def register(self, node: str, service: dict[str, Any], status: str = "passing", datacenter: str = "dc1") -> None:
        check = {"CheckID": service["Service"], "ServiceID": service["Service"], "Status": status}
        body = {"Datacenter": datacenter, "Node": node, "Address": _NODES[node], "Service": service, "Check": check}
        self.call("PUT", "catalog/register", body, datacenter)

    def status(self, *arguments: str, token: str = _ROOT) -> command_line.Result:
        return command_line.run("status", f"-token={token}", *arguments, address=f"{self.client.address}:{HTTP_PORT}")

    def resolves(self, name: str) -> bool:
        """Return whether a lookup gives an address, or an alias that the client can follow. DNS picks one of several aliases."""
        for kind in ("PTR",) if name.lower().rstrip(".").endswith(".arpa") else ("A", "AAAA"):
            for _ in range(40):
                reply = self.client.dns(name, kind)
                if not reply.rr or reply.header.rcode != RCODE.NOERROR or reply.auth:
                    break
                if reply.rr[-1].rtype != QTYPE.CNAME or _BAD_ADDRESS not in str(reply.rr[-1].rdata):
                    return True
        return False


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("names")
    (file := directory / "dns.json").write_text("{}")
    server = ("-server", "-bootstrap", _SETTINGS)
    with (
        run_agent(directory, "s1", *server) as first,
        run_agent(directory, "s2", *server, "-datacenter=dc2", f"-retry-join-wan={first.address}") as second,
        run_agent(directory, "c1", f"-retry-join={first.address}", f"-config-file={file}", _SETTINGS) as client,
    ):
        yield Site([first, second], client, file)


def generate_catalog(site: Site, rng: random.Random) -> list[str]:
    """Fill both datacenters, and return the names of prepared queries, including some that do not exist."""
    dns_token = rng.choice([*site.tokens.values(), site.tokens["all"], site.tokens["all"], "", "deleted"])
    site.reset(dns_token, **{key: rng.random() < 0.5 for key in ("only_passing", "allow_stale", "use_cache")})
    for datacenter in ("dc1", "dc2"):
        for name in _SERVICES:
            addresses = ("", "", "10.1.0.1", "2001:db8::1", *[rng.choice(_HOSTS)] * 2)
            for node in rng.sample(list(_NODES), rng.randrange(4)):
                service = {
                    "Service": name,
                    "Address": rng.choice(addresses),
                    "Tags": [*rng.sample(_TAGS, rng.randrange(3)), *["secret"] * (node == "hidden" or name == "vault")],
                    "Meta": rng.choice([{}, {}, {}, {"panic_threshold": "0.6"}]),
                    "Connect": {"Native": rng.random() < 0.3},
                    "Port": 80,
                }
                site.register(node, service, rng.choice(["passing", "passing", "warning", "critical"]), datacenter)
    names = ["nothing", "q-web", "q-api", "q-", "q.1"]
    for name in ("q.1", "q2", "q-"):
        selection = {
            "Service": "${name.suffix}" if name == "q-" else rng.choice(_SERVICES[:2]),
            "Tags": rng.choice([[], [], ["blue"], ["!green"]]),
            "OnlyPassing": rng.random() < 0.3,
            "IgnoreCheckIDs": rng.choice([[], [], ["web"]]),
            "Failover": rng.choice([{}, {"Datacenters": ["dc2"]}]),
            "Connect": rng.random() < 0.1,
        }
        template = {"Type": "name_prefix_match"} if name == "q-" else {}
        token = rng.choice(["", "", site.tokens["public"]])
        names.append(site.call("POST", "query", {"Name": name, "Service": selection, "Template": template, "Token": token})["ID"])
    current_back_end().sleep(1)  # The caches of DNS follow the catalog with a delay.
    return names


def generate_name(rng: random.Random, queries: list[str]) -> str:
    service, tag, query = rng.choice([*_SERVICES, "none"]), rng.choice([*_TAGS, "v2", "red"]), rng.choice(queries)
    if rng.random() < 0.06:
        return rng.choice(["1.0.0.10", "1.0.1.10", "9.9.9.10", "7.7.7.7", "0.10"]) + ".in-addr.arpa"
    subject = rng.choice(
        [
            *(f"{service}.service", f"{tag}.{service}.service", f"{query}.query") * 3,
            *(f"_{service}._tcp.service", f"_{service}._{tag}", f"_{query}._tcp.query", f"http.port.{service}.service"),
            *(f"{service}.{kind}" for kind in ("connect", "virtual", "ingress")),
            *[f"{rng.choice([*_NODES, 'none'])}.node"] * 2,
            rng.choice(["0a000001.addr", "0a0000.addr", "service", "a.b.c"]),
        ]
    )
    datacenter = rng.choice(["", "", "", "", ".dc1", ".dc2", ".dc2.dc", ".dc9"])
    name = f"{subject}{datacenter}.{rng.choice(['corp.test', 'corp.test.', 'alt', 'alt.'] * 4 + ['consul'])}"
    return rng.choice([str.lower, str.lower, str.upper, str.title])(name)


@pytest.mark.parametrize("seed", split_cases(short=[0, 1], exhaustive=range(2, 40)))
def test_status_agrees_with_dns(site: Site, seed: int) -> None:
    print(f"seed {seed}")
    rng = random.Random(seed)
    queries = generate_catalog(site, rng)
    for name in (*_SERVICES, *(generate_name(rng, queries) for _ in range(40))):
        resolves = site.resolves(name if "." in name else f"{name}.service.alt")
        result = site.status(name)
        assert result.out.startswith(f"{name} is in DNS" if resolves else f"{name} is not in DNS"), result
        assert result.code == (0 if resolves else 2)
        assert "did not match the catalog" not in result.out

        limited = site.status("-format=json", name, token=site.tokens["public"])
        assert limited.code in (1, result.code), limited
        assert not [
            word for word in ("hidden", "vault", "secret", "10.9.9.9") if word in limited.out and word not in name.lower()
        ]
        if "vault" in name.lower() or "hidden" in name.lower():
            assert limited.code != 0


def test_status_lists_the_tags_and_explains_prepared_queries(site: Site) -> None:
    site.reset(site.tokens["all"])
    site.register("n1", {"Service": "web", "Tags": ["blue"]})
    site.register("n1", {"Service": "web", "Tags": ["green"]}, datacenter="dc2")
    for name, failover in (("here", []), ("anywhere", ["dc2"])):
        selection = {"Service": "web", "Tags": ["green"], "Failover": {"Datacenters": failover}}
        site.call("POST", "query", {"Name": name, "Service": selection})
    for name, rest in {
        "blue.web.service.alt": "is in DNS, with 1 of 1 instance.",
        "green.web.service.alt": "is not in DNS. No instance has the tag green. The tags are: blue.",
        "here.query.alt": "is not in DNS, because the prepared query finds no instance of web with the tag green: run",
        "anywhere.query.alt": "is in DNS, with 1 of 1 instance of web in dc2.",
        "n1.node.alt": "is in DNS, and resolves to 10.0.0.1.",
        "n1.node.dc9.alt": "is not in DNS, because the servers do not know the datacenter dc9",
        "web.service.consul": 'is not in DNS, because it is not a valid name in the domain "corp.test"',
    }.items():
        assert site.status(name).out.startswith(f"{name} {rest}")
    assert "Put the datacenter into the name" in site.status("-datacenter=dc2", "web.service.alt").out


def test_names_that_lead_to_hidden_data_look_like_missing_ones(site: Site) -> None:
    site.reset(site.tokens["all"])
    site.register("n1", {"Service": "api", "Address": "vault.service.alt"})
    site.call("POST", "query", {"Name": "q", "Service": {"Service": "web"}})
    names = ("api", "secret.web.service.alt", "vault.service.alt", "q.query.alt", "hidden.node.alt", "9.9.9.10.in-addr.arpa")

    def observe() -> list[command_line.Result]:
        return [site.status("-format=json", name, token=site.tokens["public"]) for name in names]

    missing = observe()
    site.register("hidden", {"Service": "web", "Tags": ["secret"]})
    site.register("n1", {"Service": "vault"})
    until(lambda: all(map(site.resolves, ("api.service.alt", *names[1:]))), "all names to be in DNS")
    assert observe() == missing


def test_status_follows_dns_into_an_outage(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap") as server:
        flags = (f"-retry-join={server.address}", '-hcl=dns_config { serve_stale_for = "1h" }')
        with run_agent(tmp_path, "c1", *flags) as client:
            server.http("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "10.0.0.1", "Service": {"Service": "web"}})
            until(lambda: client.dns("web.service.consul").rr, "the service to be in DNS")
            server.kill()
            current_back_end().sleep(5)
            assert client.dns("web.service.consul").rr
            web, other = (command_line.run("status", name, address=f"{client.address}:{HTTP_PORT}") for name in ("web", "other"))
    assert web.out.startswith("web is in DNS")
    assert "DNS serves cached data" in web.out
    assert other.out.startswith("Cannot tell whether other is in DNS.")
