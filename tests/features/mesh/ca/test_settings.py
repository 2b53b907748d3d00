"""Settings of the CA."""

from typing import Any

import pytest

from discovery.features.mesh.ca.settings import InvalidSettings, find_unknown, hide_private_key, parse_settings, to_api_names
from discovery.syntax.duration import Duration

KEY = "-----BEGIN EC PRIVATE KEY-----\nsecret\n-----END EC PRIVATE KEY-----\n"

VAULT = {"Address": "https://vault:8200", "Token": "s.secret", "RootPKIPath": "root/", "IntermediatePKIPath": "inter"}


def test_vault_settings_have_two_spellings() -> None:
    login = {"type": "userpass", "mount_path": "people", "params": [{"username": "a", "password": "s.secret"}]}
    config = {"address": "http://v", "root_pki_path": "/a/", "IntermediatePKIPath": "b", "auth_method": [login]}
    settings = parse_settings({**config, "namespace": "n", "RootPKINamespace": "r", "tls_skip_verify": "true"}, "vault").vault
    assert settings is not None
    assert settings.login is not None
    assert (settings.root, settings.intermediate, settings.skips_verification) == (("a", "r"), ("b", "n"), True)
    assert (settings.login.path, "s.secret" in repr(settings)) == ("auth/people/login/a", False)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"Token": ""}, "must provide a Vault token"),
        ({"Token": "s.secret\nx"}, "Token must consist of"),
        ({"AuthMethod": {"Type": "approle"}}, "but not both"),
        ({"AuthMethod": {"Type": "aws"}}, "AuthMethod.Type must be one of"),
        ({"AuthMethod": {"Type": "jwt", "Params": {"path": "key.pem"}}}, "cannot name files"),
        ({"RootPKIPath": "a/../sys"}, "set RootPKIPath"),
        ({"IntermediatePKIPath": "root"}, "must differ"),
        ({"Address": "vault:8200"}, "Address must be the URL"),
    ],
)
def test_wrong_vault_settings_are_refused(change: dict[str, object], text: str) -> None:
    with pytest.raises(InvalidSettings, match=text) as error:
        parse_settings({**VAULT, **change}, "vault")
    assert "s.secret" not in error.value.text


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({"LeafCertTTL": "30m"}, "leaf cert TTL must be greater or equal than 1h0m0s"),
        ({"LeafCertTTL": "9000h"}, "leaf cert TTL must be less than 8760h0m0s"),
        ({"IntermediateCertTTL": "2h", "LeafCertTTL": "1h"}, "Intermediate Cert TTL must be greater or equal than 3h"),
        ({"IntermediateCertTTL": "200h"}, "Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL (>=216h0m0s)."),
        ({"PrivateKeyBits": 100}, "EC key length must be one of (224, 256, 384, 521) bits"),
        ({"PrivateKeyType": "rsa", "PrivateKeyBits": 1024}, "RSA key length must be 2048 or 4096 bits"),
        ({"PrivateKeyType": "dsa"}, "private key type must be either 'ec' or 'rsa'"),
        ({"RootCert": "x"}, "must provide a private key when providing a root cert"),
        ({"LeafCertTTL": "x"}, 'LeafCertTTL: time: invalid duration "x"'),
        ({"CSRMaxPerSecond": "many"}, "CSRMaxPerSecond must be a number"),
        ({"CSRMaxPerSecond": 1e300}, "CSRMaxPerSecond must be a number"),
        ({"PrivateKeyBits": [256]}, "PrivateKeyBits must be a number"),
        ({"PrivateKey": [KEY]}, "PrivateKey must be text"),
    ],
)
def test_invalid_settings_cause_consul_errors_without_secrets(config: dict[str, Any], text: str) -> None:
    with pytest.raises(InvalidSettings) as error:
        parse_settings(config)
    assert error.value.text == f"error configuring provider: {text}"


def test_names_of_files_and_of_the_api_are_equivalent() -> None:
    config = to_api_names({"leaf_cert_ttl": "24h", "CSRMaxPerSecond": "7", "surprise": 1})
    assert config == {"LeafCertTTL": "24h", "CSRMaxPerSecond": "7", "surprise": 1}
    settings = parse_settings({**config, "leafcertttl": "48h"})
    assert (settings.leaf_ttl, settings.csr_max_per_second) == (Duration.parse("48h"), 7)
    assert find_unknown(config) == ["surprise"]


def test_private_key_is_not_shown() -> None:
    settings = parse_settings({"PrivateKey": KEY})
    assert settings.private_key == KEY
    assert "secret" not in f"{settings!r} {settings}"
    assert hide_private_key({"LeafCertTTL": "1h"}, is_set=True) == {"LeafCertTTL": "1h", "PrivateKey": "hidden"}
