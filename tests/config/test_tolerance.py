"""Settings that cannot take effect cause a warning, unless a protection would be missing."""

import socket

import pytest

from discovery.daemon.certificates import read_certificates

from .helpers import BASE, load_fragments, load_options, read_error


@pytest.mark.parametrize(
    ("base", "text", "key"),
    [
        ("", 'retry_interval = "0s"', "retry_interval"),
        ("", "retry_max_wan = -1", "retry_max_wan"),
        ("", 'dns_config { recursor_timeout = "0s" }', "dns_config.recursor_timeout"),
        ("", 'telemetry { statsd_address = "localhost" }', "telemetry.statsd_address"),
        ("", 'gossip_wan { probe_interval = "0s" }', "gossip_wan.probe_interval"),
        ("", 'auto_encrypt { ip_san = ["x"] }', "auto_encrypt.ip_san"),
        ("", 'tls { defaults { tls_min_version = "" } }', "tls_min_version"),
        ("", 'acl { down_policy = "" }', "acl.down_policy"),
        ("connect { enabled = true }", 'connect { ca_provider = "aws-pca" }', "connect.ca_provider"),
        ("connect { enabled = true }", 'connect { ca_provider = "vault" }', "connect.ca_provider"),
        ("connect { enabled = true }", 'connect { ca_config { leaf_cert_ttl = "1m" } }', "connect.ca_config"),
    ],
)
def test_invalid_setting_is_ignored_with_a_warning(base: str, text: str, key: str) -> None:
    loaded = load_fragments(BASE, base, text)
    assert loaded.options == load_options(base)
    assert any(warning.startswith(f"{key} has no effect: ") for warning in loaded.warnings)


@pytest.mark.parametrize(
    "text",
    [
        'tls_min_version = "tls14"',
        'acl { default_policy = "" }',
        'server = true gossip_wan { probe_interval = "0s" }',
        'auto_encrypt { tls = true ip_san = ["x"] }',
    ],
)
def test_invalid_setting_that_matters_is_refused(text: str) -> None:
    assert "retry_max" not in read_error(f"retry_max = -1 {text}")


def test_client_accepts_the_authority_of_the_servers_and_hides_its_token() -> None:
    loaded = load_fragments(BASE, 'connect { enabled = true ca_provider = "vault" ca_config { token = "s.marker" } }')
    assert any("connect.ca_" in warning and "no effect" in warning for warning in loaded.warnings)
    assert "s.marker" not in "".join(loaded.warnings)


def test_server_without_certificate_starts_and_issues_none() -> None:
    loaded = load_fragments(BASE, "server = true auto_encrypt { allow_tls = true }")
    assert any(warning.startswith("auto_encrypt.allow_tls has no effect") for warning in loaded.warnings)
    assert read_certificates(loaded).rpc.incoming_uncertified is None


def test_names_of_recursors_are_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(host: str, _port: None) -> list[tuple[object, ...]]:
        if host != "dns.example":
            raise socket.gaierror("unknown name")
        return [(socket.AF_INET6, 0, 0, "", ("fd00::1", 0)), (socket.AF_INET, 0, 0, "", ("10.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    loaded = load_fragments(BASE, 'recursors = ["dns.example", "other.example", "dns.example:54", "::1", "[::2]:55"]')
    assert loaded.options.recursors == ("10.0.0.1:53", "10.0.0.1:54", "::1", "[::2]:55")
    assert any(warning.startswith("recursors: other.example is not used") for warning in loaded.warnings)


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ('tagged_addresses { wan = "198.51.100.1" }', "Set advertise_addr_wan instead"),
        ('tagged_addresses { lan_ipv4 = "10.9.9.9" }', "Set advertise_addr_ipv4 instead"),
        ('tagged_addresses { wan_ipv6 = "2001:db8::1" vpn = "10.8.0.1" }', ""),
        ('addresses { grpc = "unix:///run/grpc" }', "addresses.grpc has no effect"),
        ('addresses { grpc = "127.0.0.1" }', ""),
        ('server = false retry_join_wan = ["a"]', "retry_join_wan has no effect on a client"),
        ('server = true start_join_wan = ["a"] ports { serf_wan = -1 }', "start_join_wan has no effect while ports.serf_wan"),
        ('server = true retry_join_wan = ["a"]', ""),
    ],
)
def test_address_without_effect_causes_a_warning(text: str, warning: str) -> None:
    found = [each for each in load_fragments(BASE, text).warnings if "no effect" in each]
    assert [warning in each for each in found] == ([True] if warning else [])
