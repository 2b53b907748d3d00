"""Settings that a migration takes from Consul, and agents for which it stops."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from discovery.config.load import INHERITED_DEFAULTS, Sources, load
from discovery.config.options import Ports
from discovery.features.migration.from_consul.agents import find_problems
from discovery.features.migration.from_consul.command import InheritedSettings, inherit_settings
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.records import RecordType
from discovery.model.agent import MemberInfo
from tests.features.migration.snapshot.archives import PEERING, encode_entry
from tests.framework.schema import SCHEMA

from .snapshot.archives import build_archive, encode_record

SERVER = 'server = true data_dir = "data" bind_addr = "127.0.0.1"'
OLD = {"ConnectEnabled": False, "EnableCentralServiceConfig": False}
NEW = {"ConnectEnabled": True, "EnableCentralServiceConfig": True, "GRPCTLSPort": 8503}


def inherit(config: dict[str, Any], *fragments: str) -> InheritedSettings:
    return inherit_settings(load(SCHEMA.features, Sources(fragments=(SERVER, *fragments))), config)


@pytest.mark.parametrize("config", [OLD, NEW])
def test_mesh_stays_as_it_is_in_consul(config: dict[str, Any]) -> None:
    options = load(SCHEMA.features, Sources(fragments=(SERVER, *inherit(config).fragments))).options
    assert options.connect.enabled is options.enable_central_service_config is config["ConnectEnabled"]


def test_inherited_defaults_of_the_data_directory_yield_to_the_configuration(tmp_path: Path) -> None:
    (tmp_path / INHERITED_DEFAULTS).write_text("\n".join((*inherit(OLD).fragments, "enable_script_checks = true")))
    sources = Sources(fragments=(SERVER, f'data_dir = "{tmp_path}" connect {{ enabled = true }}'))
    options = load(SCHEMA.features, sources).options
    assert (options.connect.enabled, options.enable_central_service_config, options.enable_script_checks) == (True, False, False)


def test_configured_value_wins_with_a_warning() -> None:
    fragments, (warning,) = inherit({"ConnectEnabled": True}, "connect { enabled = false }")
    assert fragments == []
    assert warning.startswith("connect.enabled is false")


def test_grpc_port_is_opened_only_with_a_certificate() -> None:
    assert inherit({"GRPCTLSPort": 0}) == ([], [])
    fragments, (warning,) = inherit({"GRPCTLSPort": 9503})
    assert fragments == []
    assert "port 9503, which stays closed" in warning
    certificate = 'tls { defaults { cert_file = "a.pem" key_file = "a.key" } }'
    # With the second, `ports.grpc` would otherwise become the port for TLS, as before Consul 1.14.
    for ports in ("", "ports { https = 8501 grpc = 8502 }"):
        assert inherit({"GRPCTLSPort": 9503}, certificate, ports).fragments == ["ports { grpc_tls = 9503 }"]


def create_member(name: str, status: int, tags: dict[str, str]) -> MemberInfo:
    tags = {"role": "node", "dc": "dc1", "build": "1.16.4:abc", **tags}
    address = {"Addr": "192.0.2.1", "Port": 8301}
    address |= {layer + bound: 2 for layer in ("Protocol", "Delegate") for bound in ("Min", "Max", "Cur")}
    return msgspec.convert({"Name": name, "Status": status, "Tags": tags, **address}, MemberInfo)


@pytest.mark.parametrize(
    ("tags", "config", "problem"),
    [
        ({"build": "1.8.0:abc"}, {}, ""),
        ({"build": "1.16.4:abc", "ap": "default", "segment": ""}, {"AutoConfig": {"Authorizer": {"Enabled": False}}}, ""),
        ({"build": "1.7.14:abc"}, {}, "Consul 1.7.14, expected 1.8 to 1.16"),
        ({"build": "1.17.0rc1:abc"}, {}, "Consul 1.17.0rc1"),
        ({"build": ""}, {}, "unknown release"),
        ({"build": "2.1.0:", "features": ""}, {}, ""),
        ({"build": "1.20.0:", "role": "consul"}, {}, ""),
        ({"build": "1.20.0:", "role": "consul", "dc": "dc2"}, {}, "Consul 1.20.0"),
        ({"role": "consul", "dc": "dc2"}, {"ConnectMeshGatewayWANFederationEnabled": True}, "through mesh gateways"),
        ({"build": "1.16.4+ent:abc"}, {}, "Enterprise"),
        ({}, {"VersionMetadata": "ent"}, "Enterprise"),
        ({"segment": "alpha"}, {}, "network segment"),
        ({}, {"AutoConfig": {"Authorizer": {"Enabled": True}}}, "auto_config"),
    ],
)
def test_agent_that_would_stop_working_is_named(tags: dict[str, str], config: dict[str, Any], problem: str) -> None:
    members = [create_member("a", 1, tags), create_member("b", 3, tags)]
    found = find_problems(members, {"Datacenter": "dc1", **config}, Conversion(build_archive([])))
    assert [problem in text and text.endswith(": a.") for text in found] == ([True] if problem else [])


@pytest.mark.parametrize(("primary", "count"), [("dc1", 1), ("dc2", 0)])
def test_inline_certificate_that_a_consul_secondary_would_lose_is_named(primary: str, count: int) -> None:
    member = {"Name": "s.dc2", "Status": 1, "Addr": "192.0.2.1", "Port": 8302}
    member |= {layer + bound: 2 for layer in ("Protocol", "Delegate") for bound in ("Min", "Max", "Cur")}
    server = msgspec.convert({**member, "Tags": {"role": "consul", "dc": "dc2", "build": "1.16.4:abc"}}, MemberInfo)
    conversion = Conversion(build_archive([encode_entry("inline-certificate", Name="shop")]))
    found = find_problems([server], {"Datacenter": "dc1", "PrimaryDatacenter": primary}, conversion)
    assert [text.endswith("inline-certificate entries: shop.") for text in found] == [True] * count


@pytest.mark.parametrize("is_secondary", [False, True])
def test_only_entries_of_a_secondary_datacenter_become_copies(is_secondary: bool) -> None:
    assert bool(Conversion(build_archive([]), is_secondary=is_secondary).sections["replication_source"]) == is_secondary


@pytest.mark.parametrize(
    ("service", "entries", "problem"),
    [
        ({}, [], ""),
        ({"Kind": "ingress-gateway"}, [], ""),
        ({"Kind": "mesh-gateway"}, [], "Consul's agents"),
        ({"Kind": "api-gateway"}, [], "Consul's agents"),
        ({"Proxy": {"Mode": "transparent"}}, [], "Consul's agents"),
        ({}, [encode_entry("service-defaults", Name="web", Mode="transparent")], "Consul's agents"),
        ({}, [encode_entry("proxy-defaults", Name="global", Mode="transparent")], "Consul's agents"),
        ({"Proxy": {"Mode": "direct"}}, [encode_entry("proxy-defaults", Name="global", Mode="transparent")], ""),
        ({"Proxy": {"Upstreams": [{"DestinationName": "db", "DestinationPeer": "east"}]}}, [], "peering"),
    ],
)
def test_proxy_that_would_stop_working_is_named(service: dict[str, Any], entries: list[bytes], problem: str) -> None:
    service = {"ID": "p", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}, **service}
    conversion = Conversion(build_archive([encode_record(RecordType.REGISTRATION, {"Node": "a", "Service": service}), *entries]))
    for tags in ({}, {"features": ""}):
        found = find_problems([create_member("a", 1, tags)], {}, conversion)
        is_expected = problem and not (tags and problem == "Consul's agents")
        assert [problem in text and text.endswith(": p on a.") for text in found] == ([True] if is_expected else [])


@pytest.mark.parametrize(
    ("ports", "keeps_addresses", "problem"),
    [
        (Ports(grpc_tls=8502), True, ""),
        (Ports(), True, "Set ports.grpc_tls to 8502"),
        (Ports(grpc=8502), True, "Set ports.grpc_tls to 8502"),
        (Ports(grpc_tls=8503), True, "Set ports.grpc_tls to 8502"),
        (Ports(grpc_tls=8502), False, "lead to the new machines"),
    ],
)
def test_dataplane_needs_the_same_address_and_port(ports: Ports, keeps_addresses: bool, problem: str) -> None:
    proxy = {"ID": "p", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
    rows = [{"Node": "a", "NodeMeta": {"synthetic-node": "true"}}, *({"Node": node, "Service": proxy} for node in "ab")]
    conversion = Conversion(build_archive([encode_record(RecordType.REGISTRATION, row) for row in rows]))
    config = {"GRPCPort": -1, "GRPCTLSPort": 8502, "TLS": {"GRPC": {"CertFile": "server.pem"}}}
    found = find_problems([], config, conversion, ports, keeps_addresses=keeps_addresses)
    assert [problem in text and text.endswith(": p on a.") for text in found] == ([True] if problem else [])


@pytest.mark.parametrize(
    ("meta", "records", "problem"),
    [({"consul-wan-federation": "1"}, [], "servers of other"), ({}, [PEERING], "established again")],
)
def test_mesh_gateway_for_servers_or_peers_is_named(meta: dict[str, str], records: list[bytes], problem: str) -> None:
    gateway = {"Node": "a", "Service": {"ID": "p", "Kind": "mesh-gateway", "Meta": meta}}
    (found,) = find_problems([], {}, Conversion(build_archive([encode_record(RecordType.REGISTRATION, gateway), *records])))
    assert problem in found
