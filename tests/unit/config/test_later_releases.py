"""Configuration for Consul 1.10 to 2.1. Source: Consul's configuration reference, and the keys that its Helm chart sets."""

import pytest

from discovery.config.log_subsystems import find_logger_name

from .helpers import BASE, load_fragments, load_options, read_error

DENY = 'acl { enabled = true default_policy = "deny" }'
KUBERNETES_SERVER = """{
  "server": true, "bootstrap_expect": 3, "auto_reload_config": true, "client_addr": "0.0.0.0", "domain": "consul",
  "leave_on_terminate": true, "recursors": [], "retry_join": ["servers.default.svc:8301"], "enable_debug": false,
  "autopilot": {"min_quorum": 2, "disable_upgrade_migration": true}, "connect": [{"enabled": true}],
  "limits": {"request_limits": {"mode": "disabled", "read_rate": -1, "write_rate": -1}},
  "ports": {"grpc": -1, "grpc_tls": 8502, "http": -1, "https": 8501}, "peering": {"enabled": true},
  "acl": {"enabled": true, "default_policy": "deny", "enable_token_persistence": true},
  "tls": {
    "defaults": {"verify_outgoing": true, "ca_file": "ca.pem", "cert_file": "a.pem", "key_file": "a.key"},
    "internal_rpc": {"verify_incoming": true, "verify_server_hostname": true}, "grpc": {"verify_incoming": false}
  },
  "auto_encrypt": {"allow_tls": true}, "enable_central_service_config": true, "primary_datacenter": "", "primary_gateways": [],
  "ui_config": {"enabled": true, "metrics_provider": "prometheus", "metrics_proxy": {"base_url": "http://metrics"}},
  "telemetry": {"prometheus_retention_time": "1m", "disable_hostname": false, "enable_host_metrics": false}
}"""


def test_server_configuration_for_kubernetes_loads() -> None:
    options = load_options(KUBERNETES_SERVER)
    assert options.auto_reload_config
    assert (options.tls.internal_rpc.verify_incoming, options.tls.https.verify_incoming) == (True, False)


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("performance { enable_xds_load_balancing = true }", "performance.enable_xds_load_balancing"),
        ("raft_prevote_disabled = true", "raft_prevote_disabled"),
        ('http_config { read_timeout = "15m" }', "http_config.read_timeout"),
        ("telemetry { certificate { enabled = true info_threshold_days = 90 } }", "telemetry.certificate.info_threshold_days"),
        ("disable_kv_key_validation = false", "disable_kv_key_validation"),
        ('log_sublevels { "agent.proxycfg" = "debug" }', 'log_sublevels: "agent.proxycfg"'),
    ],
)
def test_newer_setting_without_effect_is_named(text: str, key: str) -> None:
    (warning,) = load_fragments(BASE, text).warnings
    assert warning.startswith(f"{key} has no effect")


@pytest.mark.parametrize(
    "text", [f'{DENY} default_intention_policy = "deny"', 'tls { defaults { tls_min_version = "TLS_AUTO" } }', 'segment = ""']
)
def test_setting_that_is_fulfilled_causes_no_warning(text: str) -> None:
    assert load_fragments(BASE, text).warnings == ()


@pytest.mark.parametrize("tokens", ['master = "old" initial_management = "new"', 'initial_management = "new" master = "old"'])
def test_newer_name_replaces_older_name_in_one_file(tokens: str) -> None:
    loaded = load_fragments(BASE, f"acl {{ enabled = true tokens {{ {tokens} }} }}")
    assert loaded.options.acl.tokens.master == "new"
    assert loaded.warnings[0].startswith("acl.tokens.master has no effect: acl.tokens.initial_management replaces it")


def test_invalid_sublevel_is_refused() -> None:
    assert read_error('log_sublevels { "agent.http" = "loud" }').startswith("Invalid log level: loud.")


def test_subsystems_of_consul_have_loggers() -> None:
    assert find_logger_name("agent.dns") == "discovery.dns"
    assert find_logger_name("agent.client.memberlist.lan") == "discovery.serf.lan"


@pytest.mark.parametrize("name", ["anti_entropy", "backups", "cloud", "etcd", "external_checks", "grpc", "watches", "xds"])
def test_subsystems_outside_the_packages_of_the_core_are_known(name: str) -> None:
    assert not load_fragments(BASE, f'log_sublevels {{ "agent.{name}" = "debug" }}').warnings
