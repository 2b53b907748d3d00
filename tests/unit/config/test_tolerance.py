"""Settings that cannot take effect cause a warning, unless a protection would be missing."""

import socket
from pathlib import Path

import pytest

from discovery.config.sources.tree import ConfigError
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
        ("", "read_replica = true", "read_replica"),
        ("server = true bootstrap_expect = 1", "non_voting_server = true", "read_replica"),
        ("", "raft_trailing_logs = -1", "raft_trailing_logs"),
        ("", 'ui_content_path = ""', "ui_content_path"),
        ("", "gossip_lan { gossip_nodes = 0 }", "gossip_lan.gossip_nodes"),
        ("server = true", 'gossip_wan { probe_interval = "0s" }', "gossip_wan.probe_interval"),
        ("", 'unix_sockets { mode = "999" }', "unix_sockets.mode"),
        ("", 'dns_config { recursor_strategy = "" }', "dns_config.recursor_strategy"),
        ("", "limits { request_limits { read_rate = 0 } }", "limits.request_limits.read_rate"),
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
        'addresses { http = "unix:///run/a" } unix_sockets { mode = "999" }',
        'limits { request_limits { mode = "enforcing" read_rate = 0 } }',
    ],
)
def test_invalid_setting_that_matters_is_refused(text: str) -> None:
    assert "retry_max" not in read_error(f"retry_max = -1 {text}")


def test_client_accepts_the_ca_of_the_servers_and_hides_its_token() -> None:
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


@pytest.mark.parametrize(
    ("text", "meaning", "warning"),
    [
        ('log_level = "warn" log_level = "debug"', 'log_level = "debug"', "'log_level' is set twice"),
        ('node_meta { a = "1" a = "2" }', 'node_meta { a = "2" }', "'node_meta.a' is set twice"),
        ('service { name = "a" port = 1 port = 2 }', 'service { name = "a" port = 2 }', "'service.port' is set twice"),
        ('service { name = "a" tags = ["a"] tags = ["b"] }', 'service { name = "a" tags = ["a", "b"] }', ""),
        (
            'service { name = "a" weights { warning = 0 } }',
            'service { name = "a" weights { passing = 1 warning = 0 } }',
            "",
        ),
        ("ports { http = 8501.5 }", "ports { http = 8501 }", "8501.5 counts as 8501"),
        ('acl { token_ttl = "-1s" }', 'acl { token_ttl = "0s" }', "acl.token_ttl counts as 0s"),
        (
            'auto_encrypt { tls = true ip_san = ["10.0.0.1", "x", "[::1]"] }',
            'auto_encrypt { tls = true ip_san = ["10.0.0.1"] }',
            "x is not an IP address",
        ),
    ],
)
def test_doubtful_setting_means_what_it_means_in_consul(text: str, meaning: str, warning: str) -> None:
    loaded = load_fragments(BASE, text)
    assert loaded.options == load_options(meaning)
    assert warning in "".join(loaded.warnings)


def test_dev_mode_allows_one_expected_server() -> None:
    assert load_options("bootstrap_expect = 1", dev=True).bootstrap
    assert "not allowed in dev mode" in read_error("bootstrap_expect = 2", dev=True)


def test_repeated_json_key_replaces_the_whole_value(tmp_path: Path) -> None:
    (file := tmp_path / "a.json").write_text(
        '{"retry_join": ["a"], "retry_join": ["b"], "ports": {"dns": 1}, "ports": {"http": 2},'
        ' "service": {"name": "a", "check": {"ttl": "1s"}}, "service": {"name": "b"},'
        ' "acl": {"enabled": true}, "acl": {"enabled": true}}'
    )
    loaded = load_fragments(BASE, paths=[file])
    assert loaded.options == load_options('retry_join = ["b"] ports { http = 2 } service { name = "b" } acl { enabled = true }')
    assert sum("is set twice" in warning for warning in loaded.warnings) == 4


@pytest.mark.parametrize(
    ("text", "lost"),
    [
        ('{"acl": {"enabled": true}, "acl": {"tokens": {}}}', "acl.enabled"),
        ('{"tls": {"https": {"verify_incoming": true}}, "tls": {}}', "tls.https.verify_incoming"),
        ('{"serf_lan_allowed_cidrs": ["10.0.0.0/8"], "serf_lan_allowed_cidrs": []}', "serf_lan_allowed_cidrs"),
        ('{"service": {"name": "a", "check": {"ttl": "1s"}, "check": {"tcp": "a:1"}}}', "service.check.ttl"),
    ],
)
def test_repeated_json_key_must_not_remove_a_protection(tmp_path: Path, text: str, lost: str) -> None:
    (file := tmp_path / "a.json").write_text(text)
    with pytest.raises(ConfigError, match=f"is set twice, so {lost} would be lost"):
        load_fragments(BASE, paths=[file])


@pytest.mark.parametrize(("directory", "is_shared"), [("link", True), ("data", False)])
def test_data_dir_that_is_read_as_configuration_causes_a_warning(tmp_path: Path, directory: str, is_shared: bool) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    text = f'data_dir = "{tmp_path / directory}" acl {{ enabled = true enable_token_persistence = true }}'
    assert ("acl-tokens.json" in "".join(load_fragments(BASE, text, paths=[tmp_path]).warnings)) is is_shared
