"""Tests of validation errors and warnings."""

from pathlib import Path

import pytest

from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES

from .helpers import BASE, MACHINE, load_fragments, load_options, read_error

INVALID_NAME = "is not a valid DNS name, expected labels of 1 to 63 bytes, separated by dots"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('datacenter = ""', "datacenter cannot be empty"),
        ('datacenter = "dc 1"', 'datacenter cannot be "dc 1". Please use only [a-z0-9-_]'),
        ('datacenter = "dc.1"', 'datacenter cannot be "dc.1". Please use only [a-z0-9-_]'),
        ("bootstrap = true", "'bootstrap = true' requires 'server = true'"),
        ("bootstrap_expect = 3", "'bootstrap_expect > 0' requires 'server = true'"),
        ("bootstrap_expect = 1", "'bootstrap_expect > 0' requires 'server = true'"),
        ("bootstrap_expect = -1", "bootstrap_expect cannot be -1. Must be greater than or equal to zero"),
        ('advertise_reconnect_timeout = "3m"\nserver = true', "advertise_reconnect_timeout can only be used on a client"),
        ('segment = "a"', "Network segments are not supported in this version of Consul"),
        (
            "check_output_max_size = 0",
            "check_output_max_size must be positive, to discard check output use the discard_check_output flag",
        ),
        ('log_level = "loud"', "Invalid log level: loud. Valid log levels are: [TRACE DEBUG INFO WARN ERR ERROR]"),
        (
            'tls_min_version = "tls9"',
            "TLSMinVersion: value tls9 not supported, please specify one of [tls10, tls11, tls12, tls13]",
        ),
        ('serf_lan_allowed_cidrs = ["10.0.0.0/8", "foo"]', "serf_lan_allowed_cidrs: invalid cidr: foo"),
        ('serf_wan_allowed_cidrs = ["10.0.0.1"]', "serf_wan_allowed_cidrs: invalid cidr: 10.0.0.1"),
        ('alt_domain = "service.x"', "alt_domain cannot start with {service,connect,node,query,addr,dc1}"),
        ('domain = "a..b"', f"domain: 'a..b' {INVALID_NAME}"),
        (f'alt_domain = "{"a" * 64}"', f"alt_domain: '{'a' * 64}' {INVALID_NAME}"),
        ('alt_domain = "dc1"', "alt_domain cannot start with {service,connect,node,query,addr,dc1}"),
        ('ui_content_path = "/a b/"', "ui-content-path can only contain alphanumeric, -, _, or /. received: /a b/"),
        ('ui_content_path = "/v1/"', "ui-content-path cannot have 'v[0-9]'. received: /v1/"),
        ('encrypt = "abc"', "encrypt has invalid key: illegal base64 data: Incorrect padding"),
        ('encrypt = "abcd*"', "encrypt has invalid key: illegal base64 data: Only base64 data is allowed"),
        ('encrypt = "abcdabcd="', "encrypt has invalid key: illegal base64 data: Excess padding not allowed"),
        ('encrypt = "YWJj"', "encrypt has invalid key: key size must be 16, 24 or 32 bytes, not 3"),
        (
            'node_meta { "consul-x" = "1" }',
            "node_meta invalid: Couldn't load metadata pair ('consul-x', '1'): Key prefix 'consul-' is reserved for internal use",
        ),
        (
            'node_meta { "a b" = "1" }',
            "node_meta invalid: Couldn't load metadata pair ('a b', '1'): Key contains invalid characters",
        ),
        ('node_meta { "" = "1" }', "node_meta invalid: Couldn't load metadata pair ('', '1'): Key cannot be blank"),
        (
            f'node_meta {{ {"k" * 129} = "1" }}',
            f"node_meta invalid: Couldn't load metadata pair ('{'k' * 129}', '1'): Key is too long (limit: 128 characters)",
        ),
        (
            f'node_meta {{ k = "{"v" * 513}" }}',
            f"node_meta invalid: Couldn't load metadata pair ('k', '{'v' * 513}'): Value is too long (limit: 512 characters)",
        ),
        (
            "node_meta { " + " ".join(f'k{number} = "1"' for number in range(65)) + " }",
            "node_meta invalid: Node metadata cannot contain more than 64 key/value pairs",
        ),
        (
            'services { name = "a" weights { passing = 0 } }',
            "Invalid weight definition for service a: Passing must be greater than 0",
        ),
        (
            'services { name = "a" weights { warning = -1 } }',
            "Invalid weight definition for service a: Warning must be greater or equal than 0",
        ),
        (
            'services { name = "a" weights { passing = 65536 } }',
            "Invalid weight definition for service a: DNS Weight must be between 0 and 65535",
        ),
    ],
)
def test_invalid_option_is_refused(text: str, message: str) -> None:
    assert read_error(text) == f"{message} (flags-1.hcl:1:1)"


@pytest.mark.parametrize(
    ("section", "text", "message"),
    [
        ("performance", "raft_multiplier = 0", "performance.raft_multiplier cannot be 0. Must be between 1 and 10"),
        ("performance", "raft_multiplier = 11", "performance.raft_multiplier cannot be 11. Must be between 1 and 10"),
        (
            "autopilot",
            "max_trailing_logs = -1",
            "autopilot.max_trailing_logs cannot be -1. Must be greater than or equal to zero",
        ),
        (
            "dns_config",
            "udp_answer_limit = -1",
            "dns_config.udp_answer_limit cannot be -1. Must be greater than or equal to zero",
        ),
        ("dns_config", "udp_size_limit = 511", "dns_config.udp_size_limit cannot be 511. Must be between 512 and 65467"),
        ("dns_config", "a_record_limit = -1", "dns_config.a_record_limit cannot be -1. Must be greater than or equal to zero"),
        (
            "dns_config",
            'recursor_strategy = "all"',
            "dns_config.recursor_strategy must be one of the following values: sequential, random",
        ),
        ("limits", "kv_max_value_size = -1", "limits.kv_max_value_size cannot be -1. Must be greater than or equal to zero"),
        ("http_config", 'allow_write_http_from = ["x"]', "allow_write_http_from: invalid cidr: x"),
        ("http_config", 'allow_write_http_from = ["10.0.0.1"]', "allow_write_http_from: invalid cidr: 10.0.0.1"),
        ("ports", "http = 70000", "ports.http: invalid port: 70000"),
        ("ports", "serf_lan = -1", "ports.serf_lan cannot be disabled"),
        ("ports", "dns = 8500", "HTTP address 127.0.0.1:8500 already configured for DNS"),
        ("ports", "https = 8500", "HTTPS address 127.0.0.1:8500 already configured for HTTP"),
        ("ports", "server = 8500", "RPC Advertise address 127.0.0.1:8500 already configured for HTTP"),
        ("ports", "serf_lan = 8300", "Serf Advertise LAN address 127.0.0.1:8300 already configured for RPC Advertise"),
        ("ports", "serf_wan = 8301", "Serf Advertise WAN address 127.0.0.1:8301 already configured for Serf Advertise LAN"),
        (
            "ports",
            "sidecar_min_port = 22000",
            "sidecar_min_port must be less than sidecar_max_port. To disable, set both to zero.",
        ),
    ],
)
def test_invalid_option_in_a_section_is_refused(section: str, text: str, message: str) -> None:
    head = f"{section} {{ "
    found = read_error(f"{head}{text} }}")
    # A port conflict may be reported for the other port. If that port has its default, the message has no location.
    assert found in (f"{message} (flags-1.hcl:1:{len(head) + 1})", message)
    assert "(flags-1.hcl" in found or "already configured" in found


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "bootstrap = true bootstrap_expect = 3",
            "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive (flags-1.hcl:1:32)",
        ),
        ("ports { server = 0 }", "ports.server cannot be disabled (flags-1.hcl:1:23)"),
        ("auto_encrypt { tls = true }", "auto_encrypt.tls can only be used on a client. (flags-1.hcl:1:30)"),
    ],
)
def test_client_options_are_refused_on_servers(text: str, message: str) -> None:
    assert read_error(f"server = true {text}") == message


def test_server_options_are_refused_on_clients() -> None:
    message = "auto_encrypt.allow_tls can only be used on a server. (flags-1.hcl:1:16)"
    assert read_error("auto_encrypt { allow_tls = true }") == message
    assert load_options("ports { server = 0 }").ports.server == -1


def test_bootstrap_expect_is_refused_in_dev_mode() -> None:
    with pytest.raises(ConfigError, match=r"^'bootstrap_expect > 0' not allowed in dev mode"):
        load_fragments("bootstrap_expect = 3", dev=True)


def test_ui_and_ui_dir_are_mutually_exclusive() -> None:
    assert read_error('ui = true ui_dir = "/ui"') == (
        "Both the ui and ui-dir flags were specified, please provide only one.\n"
        "If trying to use your own web UI resources, use the ui-dir flag.\n"
        "The web UI is included in the binary so use ui to enable it (flags-1.hcl:1:11)"
    )
    assert load_options('ui = true ui_dir = "/ui"', dev=True).ui_dir == "/ui"


def test_configuration_without_data_dir_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^data_dir cannot be empty$"):
        load(FEATURES, Sources(), lambda: MACHINE)


def test_data_dir_must_be_a_directory_or_missing(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("")
    base = 'bind_addr = "127.0.0.1"'
    location = " (flags-1.hcl:1:1)"
    assert read_error('data_dir = ""', base=base) == "data_dir cannot be empty" + location
    assert read_error(f'data_dir = "{file}"', base=base) == f'data_dir "{file}" is not a directory{location}'
    message = f"Error getting info on data_dir: stat {file}/x: not a directory{location}"
    assert read_error(f'data_dir = "{file}/x"', base=base) == message
    assert read_error(r'data_dir = "\x00"', base=base).startswith("Error getting info on data_dir: stat \x00: ")
    assert load_fragments(base, f'data_dir = "{tmp_path}/new"').options.data_dir == f"{tmp_path}/new"
    assert not (tmp_path / "new").exists()


def test_blank_node_name_is_refused() -> None:
    assert (
        read_error('node_name = " "', base=BASE.replace('node_name = "n"', "")) == "node_name cannot be empty (flags-1.hcl:1:1)"
    )


def test_several_errors_are_reported_together() -> None:
    assert read_error('datacenter = "dc 1" log_level = "loud"') == (
        "2 errors occurred:\n"
        '\t* datacenter cannot be "dc 1". Please use only [a-z0-9-_] (flags-1.hcl:1:1)\n'
        "\t* Invalid log level: loud. Valid log levels are: [TRACE DEBUG INFO WARN ERR ERROR] (flags-1.hcl:1:21)\n"
    )


@pytest.mark.parametrize(
    "text",
    [
        'datacenter = "DC_1-a"',
        'log_level = "Warn"',
        'log_level = "err"',
        'encrypt = "cg8StVXbQJ0gPvMd9o7yrg=="',
        "performance { raft_multiplier = 10 }",
        'unix_sockets { mode = "0770" }',
        'http_config { allow_write_http_from = ["127.0.0.1/8", "::1/128"] }',
        "ports { http = -1 dns = 0 serf_wan = -1 }",
        "ports { sidecar_min_port = 0 sidecar_max_port = 0 }",
        'addresses { http = "127.0.0.2" https = "127.0.0.3" } ports { https = 8500 }',
        "limits { rpc_rate = -1 }",
        'alt_domain = "services.x"',
        'ui_content_path = "/v1x/"',
        'ca_file = "/no/such/file" verify_incoming = true verify_outgoing = true',
    ],
)
def test_valid_option_is_accepted(text: str) -> None:
    assert load_options(text)


def test_names_are_converted_to_lower_case() -> None:
    found = load_options('datacenter = "DC1" node_id = "ABC" domain = "Example.COM" alt_domain = "x." primary_datacenter = "DC0"')
    assert (found.datacenter, found.primary_datacenter, found.node_id) == ("dc1", "dc0", "abc")
    assert (found.domain, found.alt_domain) == ("example.com.", "x.")


def test_verify_server_hostname_enables_verify_outgoing() -> None:
    assert load_options("verify_server_hostname = true").verify_outgoing


@pytest.mark.parametrize("server", [True, False])
def test_leave_options_default_by_agent_mode(server: bool) -> None:
    mode = f"server = {str(server).lower()} "
    found = load_options(mode)
    assert (found.leave_on_terminate, found.skip_leave_on_interrupt) == (not server, server)
    found = load_options(f"{mode} leave_on_terminate = {str(server).lower()} skip_leave_on_interrupt = {str(not server).lower()}")
    assert (found.leave_on_terminate, found.skip_leave_on_interrupt) == (server, not server)


# --- Warnings -------------------------------------------------------------------------------------------------------

_TABLE = "See https://www.consul.io/docs/internals/consensus.html#deployment-table"


@pytest.mark.parametrize(
    ("text", "warnings"),
    [
        ("", []),
        ("server = true bootstrap_expect = 3", ["bootstrap_expect > 0: expecting 3 servers"]),
        (
            "server = true bootstrap_expect = 1",
            [
                "BootstrapExpect is set to 1; this is the same as Bootstrap mode.",
                "bootstrap = true: do not enable unless necessary",
            ],
        ),
        ("server = true bootstrap = true", ["bootstrap = true: do not enable unless necessary"]),
        (
            "server = true bootstrap_expect = 2",
            [
                f"bootstrap_expect = 2: A cluster with 2 servers will provide no failure tolerance. {_TABLE}",
                "bootstrap_expect > 0: expecting 2 servers",
            ],
        ),
        (
            "server = true bootstrap_expect = 4",
            [
                "bootstrap_expect is even number: A cluster with an even number of servers does not achieve optimum fault "
                f"tolerance. {_TABLE}",
                "bootstrap_expect > 0: expecting 4 servers",
            ],
        ),
        (
            'telemetry { prefix_filter = ["+a", "b", "", "-c"] }',
            ["Filter rule must begin with either '+' or '-': \"b\"", "Cannot have empty filter rule in prefix_filter"],
        ),
        (
            "enable_script_checks = true",
            [
                "using enable-script-checks without ACLs and without allow_write_http_from is DANGEROUS, use "
                "enable-local-script-checks instead: all clients of the HTTP API can run commands on this machine"
            ],
        ),
        ('enable_script_checks = true http_config { allow_write_http_from = ["127.0.0.0/8"] }', []),
        ("enable_local_script_checks = true", []),
        ("raft_protocol = 2", ["raft_protocol has no effect yet (flags-1.hcl:1:1)"]),
        (
            'session_ttl_min = "5s"',
            ["session_ttl_min has no effect on a client agent. Set it on the servers, which check the TTL of sessions"],
        ),
        ('session_ttl_min = "5s" server = true', []),
        ("raft_protocol = 3", []),
        ('dns_config { cache_max_age = "1m" }', ["dns_config.cache_max_age has no effect without dns_config.use_cache"]),
        (
            'dns_config { serve_stale_ttl = "1m" }',
            ["dns_config.serve_stale_ttl has no effect without dns_config.serve_stale_for"],
        ),
        ("server = true limits { rpc_rate = 5 }", ["limits.rpc_rate has no effect on a server. Use limits.request_limits"]),
        ("limits { rpc_max_burst = 5 }", ["limits.rpc_max_burst has no effect without limits.rpc_rate"]),
        (
            'server = false limits { request_limits { mode = "enforcing" } }',
            ["limits.request_limits.mode has no effect on a client agent. Set it on the servers, or use limits.rpc_rate"],
        ),
        (
            "server = true limits { request_limits { read_rate = 5 } }",
            ["limits.request_limits.read_rate has no effect without limits.request_limits.mode"],
        ),
        ("log_rotate_bytes = 5", ["log_rotate_bytes has no effect without log_file"]),
        ('syslog_facility = "LOCAL1"', ["syslog_facility has no effect without enable_syslog"]),
        ('syslog_facility = "LOCAL0" log_rotate_duration = "24h" limits { rpc_rate = -1 rpc_max_burst = 1000 }', []),
        ("protocol = 3", ["protocol has no effect yet (flags-1.hcl:1:1)"]),
        (
            "verify_raft_hostname = false",
            ["verify_raft_hostname = false has no effect without verify_incoming or verify_incoming_rpc"],
        ),
        (
            "verify_raft_hostname = false\nverify_server_hostname = true",
            ["verify_raft_hostname = false has no effect: verify_server_hostname requires the names of servers"],
        ),
        ("rpc { enable_streaming = true }", ["rpc.enable_streaming has no effect yet (flags-1.hcl:1:7)"]),
        ("rpc { enable_streaming = false }", []),
        ("peering { enabled = true }", []),
        ("connect { enabled = true }", []),
        (
            'license_path = "a"',
            ['"license_path" is a Consul Enterprise configuration and will have no effect (flags-1.hcl:1:1)'],
        ),
        (
            "acl_enforce_version_8 = true",
            ['config key "acl_enforce_version_8" is deprecated and should be removed (flags-1.hcl:1:1)'],
        ),
        (
            'server = true retry_join_wan = ["provider=gce", "x"]',
            [
                'retry_join_wan: "provider=gce" has no effect: only provider=aws and provider=k8s are supported. '
                'Join by a DNS name with the addresses of the servers instead, such as ["servers.example.internal"]'
            ],
        ),
        (
            'service { name = "a" namespace = "x" check { ttl = "1s" partition = "y" } }',
            [
                "service.namespace has no effect yet (flags-1.hcl:1:22)",
                "service.check.partition has no effect yet (flags-1.hcl:1:57)",
            ],
        ),
    ],
)
def test_valid_configuration_causes_expected_warnings(text: str, warnings: list[str]) -> None:
    assert load_fragments(BASE, text).warnings == tuple(warnings)


def test_read_replica_ignores_bootstrap_expect() -> None:
    loaded = load_fragments(BASE, "server = true\nread_replica = true\nbootstrap_expect = 3")
    assert loaded.options.bootstrap_expect == 0
    assert loaded.warnings == ("bootstrap_expect has no effect on a read replica, and the other servers do not count this one.",)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web-1", ""),
        ("web_1", "due to invalid characters. Valid characters include all alpha-numerics and dashes."),
        ("web.1", "due to invalid characters. Valid characters include all alpha-numerics and dashes."),
        ("wéb", "due to invalid characters. Valid characters include all alpha-numerics and dashes."),
        ("w" * 63, ""),
        ("w" * 64, "due to it being too long. Valid lengths are between 1 and 63 bytes."),
    ],
)
def test_node_name_that_dns_cannot_represent_causes_a_warning(name: str, expected: str) -> None:
    warnings = load_fragments(BASE.replace('"n"', f'"{name}"')).warnings
    assert warnings == ((f'Node name "{name}" will not be discoverable via DNS {expected}',) if expected else ())


def test_option_set_in_several_sources_causes_one_warning() -> None:
    text = "rpc { enable_streaming = true }"
    assert len(load_fragments(BASE, text, text).warnings) == 1


@pytest.mark.parametrize(
    ("text", "warned"),
    [
        ("", False),
        ('bind_addr = "10.0.0.7"', True),
        ('bind_addr = "0.0.0.0"', True),
        ('bind_addr = "10.0.0.7" serf_lan = "127.0.0.1"', False),
        ('bind_addr = "10.0.0.7" encrypt = "cg8StVXbQJ0gPvMd9o7yrg=="', False),
    ],
)
def test_gossip_without_a_key_that_others_can_reach_is_named(text: str, warned: bool) -> None:
    base = 'data_dir = "/var/lib/discovery" node_name = "n" '
    warnings = load_fragments(base + (text or 'bind_addr = "127.0.0.1"')).warnings
    assert any(warning.startswith("encrypt is not set: ") for warning in warnings) == warned


def test_a_keyring_file_counts_as_a_gossip_key(tmp_path: Path) -> None:
    text = f'data_dir = "{tmp_path}" node_name = "n" bind_addr = "10.0.0.7"'
    assert load_fragments(text).warnings
    (tmp_path / "serf").mkdir()
    (tmp_path / "serf" / "local.keyring").write_text("[]")
    assert load_fragments(text).warnings == ()


@pytest.mark.parametrize(
    ("text", "warned"),
    [
        ("verify_incoming = true", True),
        ("tls { internal_rpc { verify_incoming = true } }", True),
        ("verify_incoming = true verify_server_hostname = true", False),
        ("verify_incoming_https = true", False),
    ],
)
def test_callers_that_need_not_be_servers_are_named(text: str, warned: bool) -> None:
    warnings = load_fragments(BASE, text).warnings
    assert any(warning.startswith("verify_incoming is set without verify_server_hostname: ") for warning in warnings) == warned


@pytest.mark.parametrize("multiplier", [1, 3])
def test_development_mode_warns_of_slower_raft_timeouts(multiplier: int) -> None:
    warnings = load_fragments(f"performance {{ raft_multiplier = {multiplier} }}", dev=True).warnings
    assert any(text.startswith("performance.raft_multiplier has no effect") for text in warnings) == (multiplier != 1)


def test_warnings_are_single_lines() -> None:
    text = "server = true bootstrap_expect = 2 raft_prevote_disabled = true ports { grpc = 8502 } audit {} raft_protocol = 2"
    assert all("\n" not in warning for warning in load_fragments(BASE, text).warnings)
