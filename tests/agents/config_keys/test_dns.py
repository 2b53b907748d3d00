"""Keys of DNS, as a resolver sees them."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from dnslib import QTYPE, RCODE, DNSRecord

from tests.agents.config_keys.queries import INSTANCES, ask_with_edns, register_web
from tests.framework.agents import DNS_PORT, Agent, Cluster, current_back_end, fresh_address, run_agent, running
from tests.framework.waiting import until

SETTINGS = """
domain = "first.test"
alt_domain = "second.test"
dns_config {
  node_ttl = "11s"
  service_ttl { "w*" = "12s" }
  enable_truncate = true
  only_passing = true
  udp_answer_limit = 2
  udp_size_limit_private = 700
  a_record_limit = 5
  enable_additional_node_meta_txt = false
  soa { refresh = 21 retry = 22 expire = 23 min_ttl = 24 }
}
"""
NAMES = ("web.service.first.test", "web.query.first.test")


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("dns"), "n1", "-dev", f"-hcl={SETTINGS}") as started:
        register_web(started)
        yield started


@pytest.mark.effect_of("domain", "alt_domain")
def test_names_exist_in_both_domains(agent: Agent) -> None:
    assert agent.dns("n1.node.consul").header.rcode == RCODE.REFUSED
    for domain in ("first.test", "second.test"):
        assert str(agent.dns(f"consul.service.{domain}", "SRV").a.rdata.target) == f"n1.node.dc1.{domain}."


@pytest.mark.effect_of("dns_config.node_ttl")
def test_node_ttl_is_in_answers_about_nodes(agent: Agent) -> None:
    assert [record.ttl for record in agent.dns("n1.node.first.test").rr] == [11]


@pytest.mark.effect_of("dns_config.service_ttl", "dns_config.a_record_limit")
@pytest.mark.parametrize("name", NAMES)
def test_addresses_of_a_service_have_its_ttl_and_a_limit(agent: Agent, name: str) -> None:
    assert [record.ttl for record in agent.dns(name, tcp=True).rr] == [12] * 5


@pytest.mark.effect_of("dns_config.udp_answer_limit", "dns_config.enable_truncate")
@pytest.mark.parametrize("name", NAMES)
def test_short_udp_response_is_marked_as_truncated(agent: Agent, name: str) -> None:
    response = agent.dns(name)
    assert len(response.rr) == 2
    assert response.header.tc


@pytest.mark.effect_of("dns_config.udp_size_limit_private")
@pytest.mark.parametrize("name", NAMES)
def test_udp_response_to_a_private_address_has_a_size_limit(agent: Agent, name: str) -> None:
    assert 512 < len(ask_with_edns(agent, name)) <= 700


@pytest.mark.effect_of("dns_config.only_passing")
def test_instance_with_a_warning_is_omitted(agent: Agent) -> None:
    assert len(agent.dns(NAMES[0], "SRV", tcp=True).rr) == INSTANCES - 1


@pytest.mark.effect_of("dns_config.enable_additional_node_meta_txt")
def test_metadata_is_returned_only_on_request(agent: Agent) -> None:
    assert not agent.dns("node-1.node.first.test").ar
    assert {record.rtype for record in agent.dns(NAMES[0], "SRV", tcp=True).ar} == {QTYPE.A}
    assert agent.dns("node-1.node.first.test", "TXT").rr


@pytest.mark.effect_of(*(f"dns_config.soa.{name}" for name in ("refresh", "retry", "expire", "min_ttl")))
def test_soa_record_has_the_configured_times(agent: Agent) -> None:
    for record in (agent.dns("first.test", "SOA").a, agent.dns("unknown.node.first.test").auth[0]):
        assert record.rdata.times[1:] == (21, 22, 23, 24)
        assert record.ttl == 24


@pytest.mark.effect_of("dns_config.disable_compression")
def test_reload_disables_compression(tmp_path: Path) -> None:
    file = tmp_path / "dns.hcl"
    file.write_text("")
    with run_agent(tmp_path, "n1", "-dev", f"-config-file={file}") as agent:
        assert ask_with_edns(agent, "consul.service.consul", "A").count(b"service") == 1
        file.write_text("dns_config { disable_compression = true }")
        agent.http("PUT", "/v1/agent/reload")
        assert ask_with_edns(agent, "consul.service.consul", "A").count(b"service") == 2


@pytest.mark.effect_of("recursors", "dns_config.recursor_strategy")
def test_random_strategy_uses_all_recursors(agent: Agent, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with run_agent(tmp_path / "other", "n1", "-dev", "-domain=first.test") as other:
        recursors = (f"-recursor={each.address}:{DNS_PORT}" for each in (agent, other))
        with run_agent(tmp_path, "n2", "-dev", *recursors, '-hcl=dns_config { recursor_strategy = "random" }') as forwarder:
            assert {str(forwarder.dns("n1.node.first.test").a.rdata) for _ in range(40)} == {agent.address, other.address}


@pytest.mark.effect_of("dns_config.recursor_timeout")
def test_silent_recursor_gets_the_configured_time(tmp_path: Path) -> None:
    address, now = fresh_address(), current_back_end().now
    flags = (f"-recursor={address}:{DNS_PORT}", '-hcl=dns_config { recursor_timeout = "7s" }')
    with socket.socket(type=socket.SOCK_DGRAM) as silent, run_agent(tmp_path, "n1", "-dev", *flags) as agent:
        silent.bind((address, DNS_PORT))
        started = now()
        assert DNSRecord.parse(ask_with_edns(agent, "example.test")).header.rcode == RCODE.SERVFAIL
        assert now() - started > 6.9


@pytest.mark.effect_of("dns_config.allow_stale", "dns_config.max_stale")
def test_server_without_a_leader_answers_only_if_stale_data_is_allowed(tmp_path: Path) -> None:
    file = tmp_path / "dns.hcl"
    file.write_text("")
    with running(Cluster(tmp_path, 2, flags=[f"-config-file={file}"])) as cluster:
        (follower,) = cluster.followers()
        until(lambda: follower.dns("s1.node.consul").rr, "the follower to have the node")
        cluster.leader().kill()
        for setting in ("", "allow_stale = false", 'max_stale = "1h"', 'max_stale = "2s"'):
            file.write_text(f"dns_config {{ {setting} }}")
            follower.http("PUT", "/v1/agent/reload")
            if setting in ("", 'max_stale = "1h"'):
                assert follower.dns("s1.node.consul").rr
            else:
                until(lambda: follower.dns("s1.node.consul").header.rcode == RCODE.SERVFAIL, f"SERVFAIL with {setting}")


def test_former_leader_counts_staleness_from_the_loss_of_quorum(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 2, flags=['-hcl=dns_config { max_stale = "15s" }'])) as cluster:
        leader, (follower,) = cluster.leader(), cluster.followers()
        now = current_back_end().now
        long_term_at = now() + 16
        until(lambda: now() > long_term_at, "the term to exceed max_stale")
        follower.kill()
        until(lambda: "cluster leadership lost" in leader.log(), "the leader to step down")
        assert leader.dns("s1.node.consul").rr
        until(lambda: leader.dns("s1.node.consul").header.rcode == RCODE.SERVFAIL, "the data to exceed max_stale")
