"""The configuration of the SQL port, and what stops the start."""

import socket
import sys
from pathlib import Path

import pytest

from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.daemon.preflight import check_configuration
from discovery.features import FEATURES
from discovery.syntax.byte_sizes import parse_size
from tests.framework.features.sql.agents import SqlAgent
from tests.unit.config.helpers import BASE

PORT = "ports { sql = 8432 }"
ACLS = 'acl { enabled = true default_policy = "deny" }'


def validate(text: str) -> list[str]:
    """Check a configuration as the start and `validate` do, and return the warnings about SQL."""
    loaded = load(FEATURES, Sources(fragments=(BASE, text)))
    check_configuration(FEATURES, loaded)
    return [warning for warning in loaded.warnings if "SQL" in warning]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f'{PORT} {ACLS} client_addr = "0.0.0.0"', "SQL port on 0.0.0.0 needs TLS"),
        (f'{PORT} {ACLS} addresses {{ sql = "::1 10.0.0.1" }}', "SQL port on 10.0.0.1 needs TLS"),
        (f"{PORT} tls {{ sql {{ verify_incoming = true }} }}", "cannot verify clients without a certificate"),
        (f'{PORT} tls {{ sql {{ cert_file = "/missing.pem" }} }}', "/missing.pem .* can't be used"),
        (f'{PORT} addresses {{ sql = "unix:///run/sql" }}', "addresses.sql"),
        ("ports { sql = 8500 }", "SQL address .* already configured for HTTP"),
        ('sql { max_memory = "1024" }', "expected a number and one of the units"),
        ('sql { max_memory = "10MiB" }', 'at least "256MiB"'),
        ("sql { max_connections = 0 }", "sql.max_connections"),
        ('sql { statement_timeout = "0s" }', "sql.statement_timeout"),
    ],
)
def test_invalid_configuration_is_refused(text: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        validate(text)


@pytest.mark.parametrize("text", [f"{PORT} {ACLS}", f'{PORT} client_addr = "0.0.0.0"', f'{ACLS} client_addr = "0.0.0.0"'])
def test_certificate_is_not_needed_if_no_token_leaves_the_machine(text: str) -> None:
    assert validate(text) == []


def test_settings_without_the_port_cause_a_warning() -> None:
    (found,) = validate("sql { max_connections = 5 }")
    assert "no effect without ports.sql" in found


@pytest.mark.parametrize(
    "http",
    [
        "ports { http = -1 }",
        'addresses { http = "unix:///run/http" }',
        "ports { http = -1 https = 8501 } tls { https { verify_incoming = true } }",
    ],
)
def test_port_cannot_bypass_the_protection_of_the_http_api(http: str) -> None:
    fragments = (BASE, PORT, 'ca_file = "/ca" cert_file = "/cert" key_file = "/key"', http)
    with pytest.raises(ConfigError, match="unlike the HTTP API, the SQL port"):
        load(FEATURES, Sources(fragments=fragments))
    for remedy in (ACLS, "tls { sql { verify_incoming = true } }", "verify_incoming = true", "ports { sql = -1 }"):
        load(FEATURES, Sources(fragments=(*fragments, remedy)))


@pytest.mark.parametrize("library", ["duckdb", "sqlglot"])
def test_missing_library_is_named_with_its_remedy(monkeypatch: pytest.MonkeyPatch, library: str) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    monkeypatch.delitem(sys.modules, "discovery.features.sql.agent", raising=False)
    assert validate("") == []
    with pytest.raises(ConfigError, match=f"does not have the module {library}, install it with: .*duckdb"):
        validate(PORT)


@pytest.mark.parametrize(("text", "size"), [("1GiB", 1 << 30), ("1.5 gb", 1_500_000_000), ("512MiB", 512 << 20)])
def test_size_has_binary_and_decimal_units(text: str, size: int) -> None:
    assert parse_size(text) == size


def test_taken_port_stops_the_start(tmp_path: Path) -> None:
    agent = SqlAgent(tmp_path, "taken", "-dev")
    with socket.create_server((agent.address, agent.port)):
        try:
            assert agent.start().wait(120) == 1
        finally:
            agent.kill()
    assert f"can't open SQL on {agent.address}:{agent.port}" in agent.log()
