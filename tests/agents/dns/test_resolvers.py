"""Tests with common resolvers in front of an agent, which applications use instead of port 8600."""

import os
import shutil
import subprocess
from collections.abc import Iterator

import dns.message
import dns.query
import dns.rcode
import dns.reversename
import pytest

from tests.agents.dns.resolvers import (
    ISOLATED,
    RESOLVERS,
    Resolver,
    SystemdResolved,
    isolated_test_command,
    record_texts,
    resolve,
)
from tests.framework.agents import DNS_PORT, Agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")

SIZES = (1, 50, 500)
CONFIG = "dns_config { enable_truncate = true }"


def register_instance(agent: Agent, service: str, number: int) -> None:
    address = f"10.{number // 250}.1.{number % 250 + 1}"
    service_record = {"ID": f"{service}-{number}", "Service": service, "Port": 1000 + number}
    agent.http("PUT", "/v1/catalog/register", {"Node": f"n{number}", "Address": address, "Service": service_record})


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Start a server with services of 1, 50 and 500 instances, and one with an IPv6 address. The catalog survives restarts."""
    created = Agent(tmp_path_factory.mktemp("agent"), "s1", "-server", "-bootstrap-expect=1", f"-hcl={CONFIG}")
    try:
        created.start().ready()
        for size in SIZES:
            for number in range(size):
                register_instance(created, f"of-{size}", number)
        ipv6 = {"Node": "six", "Address": "2001:db8::6", "Service": {"Service": "six", "Port": 6}}
        created.http("PUT", "/v1/catalog/register", ipv6)
        yield created
    finally:
        created.kill()


@pytest.fixture(scope="module", params=sorted(RESOLVERS))
def resolver(request: pytest.FixtureRequest, agent: Agent, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Resolver]:
    resolver_type = RESOLVERS[request.param]
    if resolver_type.path() is None:
        pytest.skip(f"{resolver_type.program} is not installed (Debian package {resolver_type.package})")
    created = resolver_type(tmp_path_factory.mktemp(resolver_type.program), f"{agent.address}:{DNS_PORT}")
    try:
        created.start()
        yield created
    finally:
        created.stop()


@pytest.mark.parametrize("edns", [0, 1232])
@pytest.mark.parametrize("size", SIZES)
def test_resolver_returns_all_addresses(resolver: Resolver, size: int, edns: int) -> None:
    response = resolve(resolver, f"of-{size}.service.consul", edns=edns)
    assert response.rcode() == dns.rcode.NOERROR
    assert record_texts(response) == sorted(f"10.{number // 250}.1.{number % 250 + 1}" for number in range(size))


@pytest.mark.parametrize("edns", [0, 1232])
@pytest.mark.parametrize("size", SIZES)
def test_resolver_returns_all_srv_records(resolver: Resolver, size: int, edns: int) -> None:
    if size > resolver.max_srv_records:
        pytest.skip(f"{resolver.program} cannot forward more than about {resolver.max_srv_records} SRV records")
    for name in (f"of-{size}.service.consul", f"_of-{size}._tcp.service.consul"):
        response = resolve(resolver, name, "SRV", edns=edns)
        assert record_texts(response) == sorted(f"1 1 {1000 + number} n{number}.node.dc1.consul." for number in range(size))


def test_srv_target_can_be_resolved(resolver: Resolver) -> None:
    target = resolve(resolver, "of-1.service.consul", "SRV").answer[0][0].target
    assert record_texts(resolve(resolver, str(target))) == ["10.0.1.1"]


def test_resolver_returns_ipv6_address(resolver: Resolver) -> None:
    assert record_texts(resolve(resolver, "six.service.consul", "AAAA")) == ["2001:db8::6"]
    other = resolve(resolver, "six.service.consul", "A")
    assert (other.rcode(), other.answer) == (dns.rcode.NOERROR, [])


def test_resolver_accepts_mixed_case_names(resolver: Resolver) -> None:
    for name in ("Of-1.SERVICE.consul", "of-1.service.CONSUL", "oF-1.sErViCe.cOnSuL"):
        response = resolve(resolver, name)
        assert str(response.question[0].name) == f"{name}."
        assert record_texts(response) == ["10.0.1.1"]


def test_unknown_names_are_nxdomain(resolver: Resolver) -> None:
    for name in ("nope.service.consul", "nope.node.consul", "nope.query.consul", "of-1.service.nowhere.consul", "odd.consul"):
        for record_type in ("A", "AAAA"):
            response = resolve(resolver, name, record_type)
            assert (response.rcode(), response.answer) == (dns.rcode.NXDOMAIN, []), (name, record_type)


def test_resolver_returns_reverse_name(resolver: Resolver) -> None:
    name = dns.reversename.from_address("10.0.1.1")
    assert record_texts(resolve(resolver, str(name), "PTR")) == ["n0.node.dc1.consul."]


def test_unknown_reverse_name_is_not_denied(resolver: Resolver) -> None:
    assert resolve(resolver, "9.9.9.10.in-addr.arpa", "PTR").rcode() == dns.rcode.SERVFAIL


def test_registration_and_deregistration_are_visible(resolver: Resolver, agent: Agent) -> None:
    """Allow for BIND, which caches even records with a TTL of 0 until the end of the current second."""
    name = f"fleeting-{resolver.program}.service.consul"
    assert resolve(resolver, name).rcode() == dns.rcode.NXDOMAIN
    register_instance(agent, name.partition(".")[0], 7)
    assert until(lambda: record_texts(resolve(resolver, name)), "the new instance", 3) == ["10.0.1.8"]
    agent.http("PUT", "/v1/catalog/deregister", {"Node": "n7", "ServiceID": f"fleeting-{resolver.program}-7"})
    until(lambda: resolve(resolver, name).rcode() == dns.rcode.NXDOMAIN, "the instance to disappear", 3)


def test_resolver_uses_agent_again_after_restart(resolver: Resolver, agent: Agent) -> None:
    agent.kill()
    try:
        query = dns.message.make_query("of-1.service.consul", "A")
        try:
            response = dns.query.udp(query, resolver.address, 3, resolver.port)
            assert response.rcode() in (dns.rcode.SERVFAIL, dns.rcode.REFUSED)
        except dns.exception.Timeout:
            pass
    finally:
        agent.start().ready()
    until(
        lambda: record_texts(resolve(resolver, "of-50.service.consul")) and True, f"{resolver.program} to query the agent again"
    )
    assert len(record_texts(resolve(resolver, "of-50.service.consul"))) == 50


@pytest.mark.skipif(ISOLATED in os.environ, reason="this run already uses systemd-resolved")
def test_systemd_resolved_passes_resolver_tests() -> None:
    """Run all tests of this file with systemd-resolved."""
    if SystemdResolved.path() is None:
        pytest.skip(f"{SystemdResolved.program} is not installed (Debian package {SystemdResolved.package})")
    if os.getuid() != 0 or shutil.which("unshare") is None or shutil.which("ip") is None:
        pytest.skip("systemd-resolved needs its own namespaces: root, unshare and ip")
    environment = os.environ | {ISOLATED: "yes"}
    run = subprocess.run(isolated_test_command(__file__), env=environment, capture_output=True, text=True, timeout=280)
    assert run.returncode == 0, run.stdout[-5000:] + run.stderr[-2000:]
    assert "passed" in run.stdout
