"""Settings of ACLs, under their current names and those of older releases."""

import pytest

from discovery.config.load import LoadedConfig
from discovery.config.options import Acl, AclTokens

from .helpers import BASE, load_fragments, read_error

CURRENT = """
    acl {
        enabled = true
        default_policy = "deny"
        down_policy = "async-cache"
        token_ttl = "5s"
        policy_ttl = "6s"
        role_ttl = "7s"
        enable_key_list_policy = true
        enable_token_persistence = true
        tokens {
            default = "d"
            agent = "a"
            agent_recovery = "r"
            initial_management = "m"
            config_file_service_registration = "c"
            dns = "n"
        }
    }
"""
EXPECTED = Acl(
    enabled=True,
    default_policy="deny",
    down_policy="async-cache",
    token_ttl=5.0,
    policy_ttl=6.0,
    role_ttl=7.0,
    enable_key_list_policy=True,
    enable_token_persistence=True,
    tokens=AclTokens(default="d", agent="a", agent_master="r", master="m", config_file_service_registration="c", dns="n"),
)


def warnings_of(loaded: LoadedConfig) -> list[str]:
    return [warning for warning in loaded.warnings if "acl" in warning]


def test_all_settings_take_effect_without_a_warning() -> None:
    loaded = load_fragments(BASE, CURRENT)
    assert (loaded.options.acl, warnings_of(loaded)) == (EXPECTED, [])


def test_names_of_older_releases_take_effect() -> None:
    older = CURRENT.replace("agent_recovery", "agent_master").replace("initial_management", "master")
    assert load_fragments(BASE, older).options.acl == EXPECTED


def test_top_level_settings_of_older_releases_take_effect() -> None:
    text = """
        acl_datacenter = "dc1" acl_default_policy = "deny" acl_down_policy = "deny" acl_ttl = "9s"
        acl_token = "d" acl_agent_token = "a" acl_agent_master_token = "r" acl_master_token = "m"
    """
    tokens = AclTokens(default="d", agent="a", agent_master="r", master="m")
    expected = Acl(enabled=True, default_policy="deny", down_policy="deny", token_ttl=9.0, tokens=tokens)
    loaded = load_fragments(BASE, text)
    assert loaded.options.acl == expected
    assert all("is deprecated" in warning for warning in warnings_of(loaded))


def test_settings_for_other_datacenters_have_an_effect() -> None:
    loaded = load_fragments(BASE, 'acl { enable_token_replication = true tokens { replication = "r" } }')
    assert warnings_of(loaded) == []


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('default_policy = "Deny"', "Unsupported default ACL policy: Deny; expected allow or deny"),
        ('down_policy = "x"', "Unsupported down ACL policy: x; expected one of allow, deny, extend-cache, async-cache"),
        ('mode = "x"', "acl.mode cannot be x. Must be enforce or report"),
    ],
)
def test_invalid_setting_is_refused(text: str, message: str) -> None:
    assert read_error(f"acl {{ {text} }}").startswith(message)


def test_removed_api_version_is_named_in_the_error() -> None:
    assert "http_config.api_version" in read_error('http_config { api_version = "1.8" }')
