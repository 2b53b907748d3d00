"""Keys of TLS and access control that have no effect in their combination."""

import pytest

from .helpers import BASE, load_fragments

FILES = 'ca_file = "/ca" cert_file = "/cert" key_file = "/key"'
VERIFY = f"{FILES} verify_incoming = true verify_server_hostname = true"
SUITES = 'tls_cipher_suites = "TLS_RSA_WITH_AES_128_GCM_SHA256"'


def list_warnings(text: str) -> list[str]:
    return [warning for warning in load_fragments(BASE, text).warnings if "no effect" in warning]


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ('ca_file = "/ca" ca_path = "/all"', "ca_path has no effect together with ca_file"),
        ('tls { https { ca_file = "/ca" ca_path = "/all" } }', "tls.https.ca_path has no effect together with ca_file"),
        ('tls { defaults { key_file = "/key" } }', "tls.defaults.key_file has no effect without cert_file"),
        ('tls_min_version = "tls10"', "tls_min_version has no effect below TLS 1.2"),
        ('tls { grpc { tls_min_version = "TLSv1_1" } }', "tls.grpc.tls_min_version has no effect below TLS 1.2"),
        (f'tls_min_version = "tls13" {SUITES}', "tls_cipher_suites has no effect with TLS 1.3"),
        (f"{VERIFY} verify_incoming_https = false", "verify_incoming_https has no effect together with verify_incoming"),
        (f"{VERIFY} verify_incoming_rpc = false", "verify_incoming_rpc has no effect together with verify_incoming"),
        (f"{FILES} verify_incoming_https = true", "verify_incoming_https has no effect without ports.https"),
        ("tls { https { verify_incoming = true } }", "tls.https.verify_incoming has no effect without ports.https"),
        (f"{FILES} auto_encrypt {{ tls = true }}", "auto_encrypt.tls has no effect together with cert_file"),
        ("tls { grpc { use_auto_cert = true } }", "tls.grpc.use_auto_cert has no effect without auto_encrypt.tls"),
        ('auto_encrypt { dns_san = ["a"] }', "auto_encrypt.dns_san has no effect without auto_encrypt.tls"),
        ("acl { enable_key_list_policy = true }", "acl.enable_key_list_policy has no effect without acl.enabled"),
        ('acl { enabled = true token_ttl = "5m" }', "acl.token_ttl has no effect above the default of acl.policy_ttl, 30s"),
        ('external_checks_allow_local = ["127.0.0.0/8"]', "external_checks_allow_local has no effect without"),
        ('server = true connect { enabled = false ca_provider = "consul" }', "connect.ca_provider and connect.ca_config have"),
        ('server = true connect { ca_config { rotation_period = "1h" } }', "connect.ca_config: rotation_period has no effect"),
        ('server = true connect { ca_config { leaf_ttl = "1h" } }', "connect.ca_config: leaf_ttl has no effect"),
        ('server = true connect { ca_config { address = "https://vault" } }', "connect.ca_config: address has no effect"),
    ],
)
def test_key_without_effect_causes_one_warning(text: str, start: str) -> None:
    (warning,) = list_warnings(text)
    assert warning.startswith(start)


@pytest.mark.parametrize(
    "text",
    [
        VERIFY,
        'ca_path = "/all" tls { https { ca_file = "/ca" } }',
        'ca_file = "/ca" tls { https { ca_path = "/all" } }',
        'key_file = "/key" tls { https { cert_file = "/cert" } }',
        f'{SUITES} tls {{ internal_rpc {{ tls_min_version = "TLSv1_3" }} }}',
        f"{FILES} verify_incoming = false verify_incoming_rpc = true verify_incoming_https = false",
        'ca_file = "/ca" auto_encrypt { tls = true dns_san = ["a"] } tls { grpc { use_auto_cert = true } }',
        'acl { enabled = false tokens { initial_management = "m" } }',
        'acl { enabled = true token_ttl = "5s" }',
        'acl { enabled = true token_ttl = "5m" policy_ttl = "5m" role_ttl = "5m" }',
    ],
)
def test_keys_with_an_effect_cause_no_warning(text: str) -> None:
    assert list_warnings(text) == []
