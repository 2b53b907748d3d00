"""Translation of the configuration into the settings of each package."""

from pathlib import Path

import pytest

from discovery import __version__
from discovery.acl.settings import AccessOptions, TokenSlots
from discovery.config.options import Autopilot, InternalRpcTls, ListenAddresses, Performance, Ports, Tls, UnixSockets
from discovery.daemon import certificates, server_settings, settings
from discovery.model.settings.sections import DnsConfig, HttpConfig
from discovery.syntax.duration import Duration
from tests.framework.schema import SCHEMA
from tests.unit.daemon.helpers import NODE_ID, options


def test_client_gossip_tags_are_those_of_consul_and_features() -> None:
    assert settings.gossip_tags(SCHEMA, options(), NODE_ID) == {
        "role": "node",
        "dc": "dc1",
        "segment": "",
        "id": NODE_ID,
        "vsn": "2",
        "vsn_min": "2",
        "vsn_max": "3",
        "build": "1.16.4:",
        "release": __version__,
        "acls": "0",
        "features": SCHEMA.encode_capabilities(),
    }


@pytest.mark.parametrize(("expect", "tags"), [(0, {}), (1, {"bootstrap": "1"}), (3, {"expect": "3"})])
def test_server_gossip_tags_contain_ports_and_bootstrap_mode(expect: int, tags: dict[str, str]) -> None:
    found = settings.gossip_tags(SCHEMA, options(server=True, bootstrap_expect=expect), NODE_ID)
    assert found["role"] == "consul"
    assert found["port"] == "8300"
    assert found["wan_join_port"] == "8302"
    assert {key: found[key] for key in ("bootstrap", "expect") if key in found} == tags


def test_development_server_has_no_bootstrap_tag() -> None:
    assert "bootstrap" not in settings.gossip_tags(SCHEMA, options(server=True, bootstrap_expect=1, dev_mode=True), NODE_ID)


def test_server_without_wan_pool_has_no_wan_tag() -> None:
    assert "wan_join_port" not in settings.gossip_tags(SCHEMA, options(server=True), NODE_ID, wan=True)
    assert "wan_join_port" not in settings.gossip_tags(SCHEMA, options(server=True, ports=Ports(serf_wan=-1)), NODE_ID)


def test_raft_multiplier_and_directory_reach_server(tmp_path: Path) -> None:
    made = server_settings.server_options(options(performance=Performance(raft_multiplier=3)), NODE_ID, tmp_path, AccessOptions())
    assert made.raft.raft_multiplier == 3
    assert made.directory == tmp_path


def test_autopilot_options_reach_server(tmp_path: Path) -> None:
    given = Autopilot(cleanup_dead_servers=False, last_contact_threshold=0.5, redundancy_zone_tag="zone")
    made = server_settings.server_options(options(autopilot=given), NODE_ID, tmp_path, AccessOptions()).autopilot
    assert (made.cleanup_dead_servers, made.redundancy_zone_tag) == (False, "zone")
    assert made.last_contact_threshold == Duration.from_seconds(0.5)


def test_listeners_combine_addresses_and_ports() -> None:
    addresses = ListenAddresses(http=("127.0.0.1", "unix:///run/d.sock"), dns=("127.0.0.1", "::1"))
    given = options(addresses=addresses, unix_sockets=UnixSockets(mode="770"), ports=Ports(dns=53))
    tcp, unix = settings.http_listeners(given, lambda: None)
    assert (tcp.host, tcp.port) == ("127.0.0.1", 8500)
    assert (unix.unix_path, unix.unix_mode) == ("/run/d.sock", 0o770)
    assert settings.dns_addresses(given) == [("127.0.0.1", 53), ("::1", 53)]


def test_port_minus_one_disables_listener() -> None:
    disabled = options(addresses=ListenAddresses(http=("127.0.0.1",), dns=("127.0.0.1",)), ports=Ports(http=-1, dns=-1))
    assert settings.http_listeners(disabled, lambda: None) == []
    assert settings.dns_addresses(disabled) == []


def test_durations_stay_seconds_for_dns_and_http() -> None:
    dns = settings.dns_options(options(dns_config=DnsConfig(node_ttl=1.5, service_ttl={"*": 2.0})), TokenSlots())
    assert (dns.node_ttl, dns.service_ttl) == (1.5, {"*": 2.0})
    http = settings.http_options(options(http_config=HttpConfig(use_cache=False), default_query_time=2.0))
    assert (http.default_query_time, http.use_cache) == (2.0, False)


def test_service_definitions_become_specs() -> None:
    given = options(services=({"Name": "web", "Port": 80, "Check": {"HTTP": "http://x", "Interval": "10s"}},))
    (service,) = settings.service_specs(given)
    assert (service.name, service.port) == ("web", 80)
    assert service.check is not None
    assert service.check.interval == Duration.from_seconds(10)


@pytest.mark.parametrize(
    ("go", "openssl"),
    [
        ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "ECDHE-RSA-AES128-GCM-SHA256"),
        ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-ECDSA-CHACHA20-POLY1305"),
        ("TLS_RSA_WITH_AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
        ("TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA", "ECDHE-RSA-AES256-SHA"),
        (" TLS_RSA_WITH_AES_128_GCM_SHA256 , TLS_RSA_WITH_AES_128_CBC_SHA", "AES128-GCM-SHA256:AES128-SHA"),
    ],
)
def test_cipher_suites_use_openssl_names(go: str, openssl: str) -> None:
    given = options(tls=Tls(internal_rpc=InternalRpcTls(tls_cipher_suites=go)))
    assert certificates.rpc_options(given).cipher_suites == openssl
