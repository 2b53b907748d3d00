"""Settings of the CA."""

import pytest

from .helpers import load_fragments, load_options, read_error


@pytest.mark.parametrize(
    ("text", "dev", "is_enabled"),
    [
        ("", False, True),
        ("", True, True),
        ("connect { enabled = false }", True, False),
        ("connect { enabled = true }", False, True),
        ("connect { enabled = false } server = true auto_encrypt { allow_tls = true }", False, True),
    ],
)
def test_connect_is_enabled_unless_it_is_turned_off(text: str, dev: bool, is_enabled: bool) -> None:
    assert load_options(text, dev=dev).connect.enabled == is_enabled


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('ca_provider = "aws-pca"', 'connect.ca_provider "aws-pca" is not supported, expected "consul" or "vault"'),
        (
            'ca_config { leaf_cert_ttl = "1m" }',
            "connect.ca_config: error configuring provider: leaf cert TTL must be greater or equal than 1h0m0s",
        ),
    ],
)
def test_settings_that_cannot_take_effect_stop_the_start(text: str, message: str) -> None:
    assert read_error(f"server = true connect {{ enabled = true {text} }}").startswith(message)
    assert load_options(f"connect {{ enabled = false {text} }}")


def test_private_key_of_the_ca_is_a_secret() -> None:
    key = "-----BEGIN EC PRIVATE KEY-----"
    loaded = load_fragments(f'data_dir = "/d" bind_addr = "127.0.0.1" connect {{ ca_config {{ private_key = "{key}" }} }}')
    assert key in loaded.secrets


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('dns_san = ["a.example", "ü"]', "auto_encrypt.dns_san: 'ü' is not a DNS name"),
    ],
)
def test_names_that_no_certificate_can_have_stop_the_start(text: str, message: str) -> None:
    assert read_error(f"auto_encrypt {{ tls = true {text} }}").startswith(message)
