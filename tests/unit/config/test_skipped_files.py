"""Protections that an operator wrote down, but that the agent would not apply."""

import os
from pathlib import Path

import pytest

from discovery.config.sources.tree import ConfigError

from .helpers import BASE, load_fragments, read_error

KEY = 'encrypt = "MDEyMzQ1Njc4OWFiY2RlZg=="'
ACL = 'acl { enabled = true default_policy = "deny" }'
CERTIFICATE = 'cert_file = "/cert" key_file = "/key" ca_file = "/ca"'
PROTECTIONS = [
    ("", ACL),
    ("", '{"acl": {"enabled": true}}'),
    ("", 'acl_datacenter = "dc1"'),
    ("", 'acl { default_policy = "deny" }'),
    ("acl { enabled = true }", 'acl { default_policy = "deny" }'),
    ("", KEY),
    (f"{KEY} encrypt_verify_incoming = false", "encrypt_verify_incoming = true"),
    ("", CERTIFICATE),
    (CERTIFICATE, "verify_incoming = true"),
    (CERTIFICATE, "tls { defaults { verify_outgoing = true } }"),
    (CERTIFICATE, "tls { internal_rpc { verify_server_hostname = true } }"),
    (CERTIFICATE, "ports { https = 8501 }"),
    (f"{CERTIFICATE} ports {{ https = 8501 }}", "verify_incoming_https = true"),
    ('ca_file = "/ca"', "auto_encrypt { tls = true }"),
]
"""Configurations in use, each with a file that protects more."""


@pytest.mark.parametrize(
    ("active", "text"), [*PROTECTIONS, ("", f'{ACL} log_levl = "info"'), ("", f"{ACL} server = []"), ("", f"\ufeff{ACL}")]
)
@pytest.mark.parametrize("name", ["acl.conf", "security", "acl.HCL", "acl.hlc", "acl.jsonc"])
def test_misnamed_file_with_protection_stops_the_start(tmp_path: Path, name: str, active: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError, match=f"{name} is skipped because of its extension"):
        load_fragments(BASE, active, paths=[tmp_path])


@pytest.mark.parametrize(("active", "text"), [pair for pair in PROTECTIONS if pair != ("", 'acl { default_policy = "deny" }')])
def test_copy_of_an_active_protection_stays_skipped(tmp_path: Path, active: str, text: str) -> None:
    (tmp_path / "copy.conf").write_text(text)
    assert any("copy.conf" in warning for warning in load_fragments(BASE, active, text, paths=[tmp_path]).warnings)


@pytest.mark.parametrize(
    "name",
    ["acl.hcl.bak", "acl.hcl~", "#acl.hcl#", "acl.json.dpkg-old", "acl.hcl-2030", "acl.conf.1", "acl.bak", "acl.disabled"],
)
def test_file_disabled_by_a_suffix_stays_skipped(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text(ACL)
    assert not load_fragments(BASE, paths=[tmp_path]).options.acl.enabled


def test_other_files_stay_skipped(tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_text("-----BEGIN CERTIFICATE-----\nMIIB\n")
    (tmp_path / "data").write_bytes(b"\xff\0")
    (tmp_path / "nomad.conf").write_text("acl { enabled = true } client { enabled = true }")
    (tmp_path / "off.conf").write_text('acl { enabled = false } log_level = "nonsense" bind_addr = "{{"')
    os.mkfifo(tmp_path / "pipe")
    assert len(load_fragments(BASE, paths=[tmp_path]).warnings) == 5


def test_stored_keyring_replaces_a_skipped_gossip_key(tmp_path: Path) -> None:
    (tmp_path / "data" / "serf").mkdir(parents=True)
    (tmp_path / "data" / "serf" / "local.keyring").touch()
    (tmp_path / "gossip.conf").write_text(KEY)
    assert not load_fragments(BASE, f'data_dir = "{tmp_path}/data"', paths=[tmp_path]).options.encrypt


@pytest.mark.parametrize(
    "text", ['acl { tokens { initial_management = "m" } }', 'acl { tokens { master = "m" } }', 'acl_master_token = "m"']
)
def test_management_token_without_enabled_stops_the_start(text: str) -> None:
    assert "initial_management protects nothing without acl.enabled" in read_error(text)
    assert not load_fragments(BASE, text, "acl { enabled = false }").options.acl.enabled
