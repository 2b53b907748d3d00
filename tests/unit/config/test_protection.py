"""Settings that ask for protection which is not available: the start stops, unless the protection is switched off."""

import pytest

from .helpers import BASE, load_fragments, read_error


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "auto_config { enabled = true }",
            "auto_config.enabled = true can't be granted: servers do not configure clients. Remove it, and give each agent its "
            "own configuration and certificate. (flags-1.hcl:1:15)",
        ),
        (
            'default_intention_policy = "Deny"',
            "Unsupported default_intention_policy: Deny; expected allow or deny (flags-1.hcl:1:1)",
        ),
    ],
)
def test_missing_protection_is_refused_with_key_place_and_remedy(text: str, message: str) -> None:
    assert read_error(text) == message


def test_all_missing_protection_is_named_at_once() -> None:
    message = read_error("auto_config { enabled = true authorization { enabled = true } }")
    assert message.startswith("2 errors occurred:\n")


@pytest.mark.parametrize(
    "text",
    [
        "auto_encrypt { tls = false allow_tls = false } auto_config { enabled = false }",
        'default_intention_policy = "allow"',
        "tls { grpc { verify_incoming = false use_auto_cert = false } }",
        "connect { enabled = true }",
        "ports { https = 8501 grpc_tls = 8503 }",
    ],
)
def test_protection_that_is_switched_off_does_not_stop_the_start(text: str) -> None:
    assert load_fragments(BASE, text).options


def test_a_later_source_decides_whether_protection_is_wanted() -> None:
    assert load_fragments(BASE, "auto_config { enabled = true }", "auto_config { enabled = false }").options


def test_default_deny_without_enabled_stops_the_start() -> None:
    assert "protects nothing without acl.enabled" in read_error('acl { default_policy = "deny" }')
    assert "default_intention_policy" in read_error('acl { default_policy = "deny" }')
    assert not load_fragments(BASE, 'acl { default_policy = "deny" enabled = false }').options.acl.enabled
