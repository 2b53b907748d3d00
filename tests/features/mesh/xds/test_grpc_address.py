"""The port that `connect envoy` and `connect grpc-bootstrap` choose."""

from unittest import mock

import pytest

from discovery.cli.errors import CommandError
from discovery.daemon.debug_config import build_debug_config
from discovery.features.mesh.commands.connect_envoy import find_grpc_address
from tests.unit.config.helpers import load_options

BOTH_PORTS = "ports { grpc = 8502 grpc_tls = 8503 }"


def find(config: str) -> str:
    options = build_debug_config(load_options(config), "id")
    return find_grpc_address(mock.Mock(text=lambda _: ""), mock.Mock(endpoint=mock.Mock(host="")), lambda: options)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ("", "http://127.0.0.1:8502"),
        ('tls { https { cert_file = "a" key_file = "b" } }', "http://127.0.0.1:8502"),
        ("auto_encrypt { tls = true }", "http://127.0.0.1:8502"),
        ('tls { defaults { cert_file = "a" key_file = "b" } }', "https://127.0.0.1:8503"),
        ("auto_encrypt { tls = true } tls { grpc { use_auto_cert = true } }", "https://127.0.0.1:8503"),
    ],
)
def test_tls_port_is_chosen_only_if_it_has_a_certificate(config: str, expected: str) -> None:
    assert find(f"{BOTH_PORTS} {config}") == expected


def test_only_port_without_a_certificate_is_an_error() -> None:
    with pytest.raises(CommandError, match="only gRPC port has no certificate"):
        find("ports { grpc_tls = 8503 }")
