"""Tests with Unbound and strict query minimization in front of a client agent."""

from collections.abc import Iterator

import dns.rcode
import dns.reversename
import pytest

from tests.agents.dns.resolvers import Resolver, StrictUnbound, record_texts, resolve
from tests.framework.agents import DNS_PORT, Agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

CONFIG = """
alt_domain = "alt.example"
dns_config { soa { min_ttl = 60 } }
"""


@pytest.fixture(scope="module")
def resolver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Resolver]:
    if StrictUnbound.path() is None:
        pytest.skip("unbound is not installed (Debian package unbound)")
    directory = tmp_path_factory.mktemp("minimization")
    server = Agent(directory, "s1.example.test", "-server", "-bootstrap-expect=1")
    client = Agent(directory, "c1", f"-retry-join={server.address}", f"-hcl={CONFIG}")
    unbound = StrictUnbound(directory, f"{client.address}:{DNS_PORT}")
    try:
        server.start().ready()
        client.start().ready()
        web = {"Service": "web", "Tags": ["v1.2.3"], "Ports": [{"Name": "http", "Port": 80, "Default": True}]}
        server.http("PUT", "/v1/catalog/register", {"Node": "db.Rack1.lan", "Address": "10.1.2.3", "Service": web})
        alias = {"Service": "alias", "Address": "six.node.alt.example"}
        server.http("PUT", "/v1/catalog/register", {"Node": "six", "Address": "2001:DB8::6", "Service": alias})
        server.http("POST", "/v1/query", {"Name": "web.eu", "Service": {"Service": "web"}})
        until(lambda: server.http("GET", "/v1/catalog/service/consul"), "the server in the catalog")
        unbound.start()
        yield unbound
    finally:
        unbound.stop()
        client.kill()
        server.kill()


@pytest.mark.parametrize("zone", ["consul", "alt.example"])
def test_all_forms_of_names_resolve(resolver: Resolver, zone: str) -> None:
    for name in (
        *("web.service", "web.service.dc1", "v1.2.3.web.service", "http.port.web.service", "db.rack1.lan.node.dc1"),
        *("web.eu.query", "0a010203.addr.dc1", "web.service.default.ns.default.ap.dc1.dc"),
    ):
        assert resolve(resolver, f"nope.x.y.{zone}").rcode() == dns.rcode.NXDOMAIN
        assert record_texts(resolve(resolver, f"{name}.{zone}")) == ["10.1.2.3"], name
    for name in ("_web._tcp.service", "_web._tcp", "_web._tcp.dc1", "_web.eu._tcp.query"):
        texts = record_texts(resolve(resolver, f"{name}.{zone}", "SRV"))
        assert [text.lower() for text in texts] == [f"1 1 80 db.rack1.lan.node.dc1.{zone}."], name
    assert "2001:db8::6" in record_texts(resolve(resolver, f"alias.service.{zone}", "AAAA"))
    assert [text.lower() for text in record_texts(resolve(resolver, zone, "NS"))] == [f"s1.example.test.node.dc1.{zone}."]


@pytest.mark.parametrize("name", ["nope.service.consul", "ack1.lan.node.consul", "dc9.alt.example"])
def test_missing_name_has_soa(resolver: Resolver, name: str) -> None:
    response = resolve(resolver, name)
    assert (response.rcode(), [records.rdtype.name for records in response.authority]) == (dns.rcode.NXDOMAIN, ["SOA"])


@pytest.mark.parametrize(("address", "node"), [("10.1.2.3", "db.rack1.lan"), ("2001:db8::6", "six")])
def test_reverse_name_resolves(resolver: Resolver, address: str, node: str) -> None:
    texts = record_texts(resolve(resolver, str(dns.reversename.from_address(address)), "PTR"))
    assert [text.lower() for text in texts] == [f"{node}.node.dc1.consul."]
