"""`discovery status NAME` names each cause that takes a working service out of DNS. Real lookups confirm what it says."""

import json
import shlex
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from dnslib import QTYPE

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.waiting import until

_ROOT = "root-secret"
_ALL_SERVICES, _ALL_NODES = 'service_prefix "" { policy = "read" }', 'node_prefix "" { policy = "read" }'
_SETTINGS = f"""-hcl=
acl {{ enabled = true  default_policy = "deny"  tokens {{ initial_management = "{_ROOT}"  agent = "{_ROOT}" }} }}
dns_config {{ only_passing = true }}
"""


class Site:
    """A server, and a client agent that has the service and receives the commands and lookups."""

    def __init__(self, server: Agent, client: Agent) -> None:
        self.server, self.client, self.asked = server, client, client
        self.name = ""
        self._policies = 0
        self.dns_token = self.create_token(_ALL_SERVICES, _ALL_NODES)["SecretID"]

    def put(self, path: str, body: object = None, token: str = _ROOT) -> Any:
        return self.client.http("PUT", f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)

    def create_token(self, *rules: str) -> Any:
        self._policies += 1
        policy = self.put("acl/policy", {"Name": f"p{self._policies}", "Rules": "\n".join(rules)})
        return self.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})

    def set_dns_token(self, secret: str) -> None:
        self.put("agent/token/dns", {"Token": secret})

    def register(self, token: str = _ROOT, **fields: object) -> None:
        check = {"CheckID": "beat", "TTL": "1h", "Status": "passing"}
        self.put("agent/service/register", {"ID": "one", "Name": self.name, "Check": check, **fields}, token)

    def register_external(self, node: str, status: str = "passing", **fields: object) -> None:
        check = {"CheckID": self.name, "ServiceID": self.name, "Status": status}
        service = {"Service": self.name, **fields}
        self.put("catalog/register", {"Node": node, "Address": "127.0.0.9", "Service": service, "Check": check})

    def run(self, *arguments: str, token: str = _ROOT) -> command_line.Result:
        return command_line.run(arguments[0], f"-token={token}", *arguments[1:], address=f"{self.asked.address}:{HTTP_PORT}")

    def status(self, token: str = _ROOT) -> command_line.Result:
        return self.run("status", self.name, token=token)

    def resolves(self) -> bool:
        return any(record.rtype == QTYPE.A for record in self.asked.dns(f"{self.name}.service.consul").rr)

    def wait_until_working(self) -> None:
        until(self.resolves, "the service to be in DNS")
        assert self.status().out.startswith(f"{self.name} is in DNS as {self.name}.service.consul, with 1 of 1 instance.\n")


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("status")
    with (
        run_agent(directory, "s1", "-server", "-bootstrap", "-dns-port=-1", _SETTINGS) as server,
        run_agent(directory, "c1", f"-retry-join={server.address}", _SETTINGS) as client,
    ):
        yield Site(server, client)


@pytest.fixture
def site(shared_site: Site, request: pytest.FixtureRequest) -> Iterator[Site]:
    """Yield the site with a working service, and undo what a test may have broken."""
    site = shared_site
    site.name, site.asked = f"web{sum(request.node.name.encode())}", site.client
    site.set_dns_token(site.dns_token)
    site.register()
    site.wait_until_working()
    yield site
    site.put("agent/maintenance?enable=false")
    for path in ("check/deregister/disk", "service/deregister/one"):
        site.client.status_of("PUT", f"/v1/agent/{path}?token={_ROOT}")
    for node in ("n1", "n2"):
        site.put("catalog/deregister", {"Node": node})


def delete_token(site: Site, token: Any) -> None:
    site.client.http("DELETE", f"/v1/acl/token/{token['AccessorID']}?token={_ROOT}")


def register_with_deleted_token(site: Site, result: str) -> None:
    token = site.create_token(f'service "{site.name}" {{ policy = "write" }}')
    site.register(token["SecretID"])
    site.put(f"agent/check/{result}/beat")
    until(lambda: site.resolves() == (result == "pass"), "the result to reach the servers")
    delete_token(site, token)


def lose_registration(site: Site) -> None:
    register_with_deleted_token(site, "pass")
    site.put("catalog/deregister", {"Node": "c1", "ServiceID": "one"})


def lose_recovery(site: Site) -> None:
    register_with_deleted_token(site, "fail")
    site.put("agent/check/pass/beat")


def kill_node(site: Site) -> None:
    site.put("agent/service/deregister/one")
    with run_agent(site.client.data_dir.parent, "c2", f"-retry-join={site.server.address}", _SETTINGS) as other:
        other.http("PUT", f"/v1/agent/service/register?token={_ROOT}", {"ID": "one", "Name": site.name})
        site.wait_until_working()


def rename(site: Site, name: str) -> None:
    site.name = name
    site.register()


def delete_dns_token(site: Site) -> None:
    token = site.create_token(_ALL_SERVICES, _ALL_NODES)
    site.set_dns_token(token["SecretID"])
    site.wait_until_working()
    delete_token(site, token)


def limit_dns_token(site: Site, rule: str) -> None:
    site.set_dns_token(site.create_token(rule)["SecretID"])


_DISK = {"ID": "disk", "Name": "disk", "TTL": "1h"}
_REFUSED = {"CheckID": "beat", "TCP": "127.0.0.1:1", "Interval": "1s"}
_FAULTS: dict[str, tuple[Callable[[Site], object], str, str]] = {
    "deregistered": (lambda site: site.put("agent/service/deregister/one"), "not-registered", "no instance with this name"),
    "registration refused": (lose_registration, "not-synced", "the agent c1, but the servers do not have it: register it with"),
    "result refused": (lose_recovery, "not-synced", 'do not have the passing result of its check "beat"'),
    "agent killed": (kill_node, "node-failed", "the node c2 of one has failed: start its agent"),
    "disk full": (lambda site: site.put("agent/check/register", _DISK), "node-check", '"disk" of the node c1 of one is critical'),
    "port closed": (lambda site: site.register(Check=_REFUSED), "service-check", "refused"),
    "no heartbeat": (
        lambda site: site.register(Check={"CheckID": "beat", "TTL": "2s", "Status": "passing"}),
        "service-check",
        "is critical (TTL expired): make sure the application is sending heartbeats",
    ),
    "warning": (lambda site: site.put("agent/check/warn/beat?note=slow"), "only-passing", "(slow) and dns_config.only_passing"),
    "node maintenance": (
        lambda site: site.put("agent/maintenance?enable=true&reason=kernel"),
        "node-maintenance",
        "the node c1 of one is in maintenance (kernel)",
    ),
    "service maintenance": (
        lambda site: site.put("agent/service/maintenance/one?enable=true&reason=release"),
        "service-maintenance",
        "one on c1 is in maintenance (release)",
    ),
    "dot in the name": (lambda site: rename(site, "payments-api.v2"), "name", "it has a dot"),
    "port in the address": (lambda site: site.register(Address="10.0.0.5:80"), "address", '"10.0.0.5:80" of one on c1'),
    "no token for DNS": (lambda site: site.set_dns_token(""), "dns-token", "has no DNS token: set acl.tokens.dns"),
    "token for DNS deleted": (delete_dns_token, "dns-token", "(acl.tokens.dns) is unknown, deleted or expired"),
    "DNS may not read nodes": (lambda site: limit_dns_token(site, _ALL_SERVICES), "dns-token", "cannot read one on c1"),
    "DNS may not read services": (lambda site: limit_dns_token(site, _ALL_NODES), "dns-token", "cannot read one on c1"),
}


@pytest.mark.parametrize("fault", _FAULTS)
def test_status_names_the_cause(site: Site, fault: str) -> None:
    break_service, cause, text = _FAULTS[fault]
    break_service(site)
    until(lambda: not site.resolves(), "the service to leave DNS")
    until(lambda: text in site.status().out.partition("\n")[0], f"the first line to have {text!r}")
    result = site.status()
    assert result.code == 2
    assert result.out.startswith(f"{site.name} is not in DNS, because ")
    assert "\nNot checked: " in result.out
    assert json.loads(site.run("status", "-format=json", site.name).out)["Obstacles"][0]["Cause"] == cause


def test_status_names_an_agent_without_dns(site: Site) -> None:
    site.server.http("PUT", f"/v1/agent/token/dns?token={_ROOT}", {"Token": site.dns_token})
    site.asked = site.server
    assert "because this agent does not serve DNS: set ports.dns" in site.status().out


@pytest.mark.parametrize("path", ["agent/maintenance", "agent/service/maintenance/one"])
def test_suggested_command_ends_the_maintenance(site: Site, path: str) -> None:
    site.put(f"{path}?enable=true")
    until(lambda: not site.resolves(), "the service to leave DNS")
    assert site.run(*shlex.split(site.status().out.split('"')[1])[1:]).code == 0
    site.wait_until_working()


def test_status_suggests_the_name_for_an_id_a_dns_name_or_a_typing_error(site: Site) -> None:
    for name in ("one", f"v1.{site.name}x.service.consul", f"{site.name}x"):
        out = site.run("status", name).out
        assert f'try "discovery status {site.name}".' in out
        assert "rerun this command on the host that runs the service" in out


def test_status_lists_instances_that_are_left_out_and_follows_the_panic_threshold(site: Site) -> None:
    site.register_external("n1", "critical")
    result = site.status()
    assert result.code == 0
    assert f'with 1 of 2 instances.\nExcluded: the check "{site.name}" of {site.name} on n1 is critical' in result.out
    site.register_external("n1", "critical", Meta={"panic_threshold": "1"})
    result = site.status()
    assert "with 2 of 2 instances. 1 of them is unhealthy, and only in DNS because of the panic_threshold." in result.out
    assert result.code == 3
    until(lambda: len(site.client.dns(f"{site.name}.service.consul").rr) == 2, "both instances to be in DNS")
    site.register_external("n1", "critical", Meta={"panic_threshold": "1"}, Tags=["v2"])
    result = site.run("status", f"v2.{site.name}.service.consul")
    assert "with 1 of 1 instance. All of them are unhealthy" in result.out
    assert result.code == 2


@pytest.mark.parametrize(
    "rules",
    [(), (_ALL_NODES,), (_ALL_SERVICES,), (_ALL_SERVICES, 'node "n2" { policy = "read" }')],
    ids=["nothing", "only nodes", "only services", "another node"],
)
def test_hidden_service_looks_like_a_missing_one(site: Site, rules: tuple[str, ...]) -> None:
    token = site.create_token(*rules)["SecretID"]

    def observe() -> list[command_line.Result]:
        return [site.run("status", *flags, site.name, token=token) for flags in ((), ("-format=json",))]

    site.register_external("n1", "critical")
    hidden = observe()
    site.put("agent/service/deregister/one")
    site.put("catalog/deregister", {"Node": "n1"})
    assert "no instance with this name" in site.status().out
    assert observe() == hidden
    assert hidden[0].code == 1


def test_token_of_a_team_gets_an_answer_and_no_other_names(site: Site) -> None:
    team = site.create_token(f'service "{site.name}" {{ policy = "read" }}', _ALL_NODES)["SecretID"]
    result = site.status(team)
    assert result.code == 0
    assert result.out.splitlines()[1:] == ["Not checked: DNS on other agents, and your system resolver."]
    others = site.create_token(_ALL_SERVICES, _ALL_NODES, f'service "{site.name}" {{ policy = "deny" }}')["SecretID"]
    for name in ("one", site.name.upper()):
        assert site.name not in site.run("status", name, token=others).out
