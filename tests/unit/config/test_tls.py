"""Which TLS settings each interface ends up with."""

import pytest

from discovery.config.options import InternalRpcTls, TlsInterface

from .helpers import BASE, load_fragments, load_options, read_error


def interfaces(text: str) -> tuple[InternalRpcTls, TlsInterface]:
    tls = load_options(text).tls
    return tls.internal_rpc, tls.https


FILES = 'ca_file = "/ca" cert_file = "/cert" key_file = "/key"'


@pytest.mark.parametrize("text", [FILES, f"tls {{ defaults {{ {FILES} }} }}"])
def test_both_interfaces_inherit_the_files_of_defaults(text: str) -> None:
    for interface in interfaces(text):
        assert (interface.ca_file, interface.cert_file, interface.key_file) == ("/ca", "/cert", "/key")


def test_an_interface_overrides_defaults_setting_by_setting() -> None:
    rpc, https = interfaces(f'tls {{ defaults {{ {FILES} }} https {{ cert_file = "/other" }} }}')
    assert (rpc.cert_file, rpc.key_file) == ("/cert", "/key")
    assert (https.cert_file, https.key_file) == ("/other", "/key")


def test_an_interface_with_own_cas_does_not_trust_the_default_ones() -> None:
    rpc, https = interfaces('ca_file = "/ca" tls { https { ca_path = "/authorities" } }')
    assert (rpc.ca_file, rpc.ca_path) == ("/ca", "")
    assert (https.ca_file, https.ca_path) == ("", "/authorities")


@pytest.mark.parametrize(
    ("text", "rpc", "https"),
    [
        ("", False, False),
        ("verify_incoming = true", True, True),
        ("verify_incoming_rpc = true", True, False),
        ("verify_incoming_https = true", False, True),
        ("verify_incoming = true verify_incoming_https = false", True, True),
        ("tls { defaults { verify_incoming = true } https { verify_incoming = false } }", True, False),
        ("tls { internal_rpc { verify_incoming = true } }", True, False),
        ("verify_incoming = true tls { internal_rpc { verify_incoming = false } }", False, True),
    ],
)
def test_whose_callers_must_show_certificates(text: str, rpc: bool, https: bool) -> None:
    assert tuple(interface.verify_incoming for interface in interfaces(text)) == (rpc, https)


@pytest.mark.parametrize(
    ("text", "outgoing", "names"),
    [
        ("verify_outgoing = true", True, False),
        ("tls { internal_rpc { verify_outgoing = true } }", True, False),
        ("tls { internal_rpc { verify_server_hostname = true } }", True, True),
        ("tls { defaults { verify_server_hostname = true } }", True, True),
        ("verify_outgoing = true tls { internal_rpc { verify_outgoing = false } }", False, False),
    ],
)
def test_how_servers_are_verified(text: str, outgoing: bool, names: bool) -> None:
    rpc, _ = interfaces(text)
    assert (rpc.verify_outgoing, rpc.verify_server_hostname) == (outgoing, names)


def test_versions_in_both_spellings() -> None:
    rpc, https = interfaces('tls_min_version = "TLSv1_2" tls { https { tls_min_version = "TLSv1_3" } }')
    assert (rpc.tls_min_version, https.tls_min_version) == ("tls12", "tls13")
    assert load_options('tls { internal_rpc { tls_min_version = "tls11" } }').tls.internal_rpc.tls_min_version == "tls11"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            'tls { https { tls_min_version = "TLSv1_4" } }',
            "TLSMinVersion: value TLSv1_4 not supported, please specify one of [tls10, tls11, tls12, tls13] (flags-1.hcl:1:15)",
        ),
        *(
            (
                f'tls_cipher_suites = "TLS_RSA_WITH_AES_128_GCM_SHA256,{suite}"',
                f'tls_cipher_suites: invalid tls cipher suites: unsupported cipher "{suite}" (flags-1.hcl:1:1)',
            )
            for suite in ("TLS_FOO", "ALL", "aNULL", "TLS_RSA_WITH_NULL_SHA", "ECDHE-RSA-AES128-GCM-SHA256")
        ),
    ],
)
def test_unavailable_versions_and_ciphers_are_refused(text: str, message: str) -> None:
    assert read_error(text) == message


def test_tls_settings_raise_no_warning() -> None:
    text = (
        f"tls {{ https {{ {FILES} verify_outgoing = true }} internal_rpc {{ {FILES} }} }} tls_prefer_server_cipher_suites = true"
    )
    assert load_fragments('data_dir = "/d" bind_addr = "127.0.0.1" node_name = "n"', text).warnings == ()


@pytest.mark.parametrize(
    ("text", "ports", "verifies"),
    [
        ("", (8502, -1), False),
        ('cert_file = "c" key_file = "k" ca_file = "a" verify_incoming = true', (8502, -1), False),
        ('cert_file = "c" key_file = "k" ports { https = 8501 }', (-1, 8502), False),
        ("tls { grpc { verify_incoming = true } }", (-1, 8502), True),
        ("tls { defaults { verify_incoming = true } }", (-1, 8502), True),
        ("tls { defaults { verify_incoming = true } } ports { grpc_tls = 8503 }", (8502, 8503), True),
    ],
)
def test_only_grpc_port_uses_tls_if_the_settings_ask_for_it(text: str, ports: tuple[int, int], verifies: bool) -> None:
    options = load_fragments(BASE, "ports { grpc = 8502 }", text).options
    assert (options.ports.grpc, options.ports.grpc_tls) == ports
    assert options.tls.grpc.verify_incoming == verifies
