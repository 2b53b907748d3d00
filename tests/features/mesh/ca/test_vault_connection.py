"""Requests to a Vault that closes a connection instead of responding."""

import contextlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock

import pytest

from discovery.features.mesh.ca.settings import VaultUnavailable
from discovery.features.mesh.leader.vault import Vault


@contextlib.contextmanager
def open_vault(dropped: int, received: list[str]) -> Iterator[Vault]:
    """Yield a client of a server that drops its first `dropped` requests, and appends each method to `received`."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            received.append(self.command)
            if len(received) > dropped:
                self.send_response(204)
                self.end_headers()

        def do_POST(self) -> None:
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        vault = Vault(
            Mock(
                vault=Mock(
                    address=address, token="secret", login=None, ca_file="", ca_path="", cert_file="", skips_verification=False
                )
            )
        )
        try:
            yield vault
        finally:
            server.shutdown()


def test_read_is_retried_on_a_new_connection() -> None:
    received: list[str] = []
    with open_vault(1, received) as vault:
        assert vault._request("GET", "sys/health", "").status_code == 204
    assert received == ["GET", "GET"]


@pytest.mark.parametrize(("method", "attempts"), [("GET", 2), ("POST", 1)])
def test_read_is_retried_only_once_and_a_write_never(method: str, attempts: int) -> None:
    received: list[str] = []
    with open_vault(5, received) as vault, pytest.raises(VaultUnavailable):
        vault._request(method, "sys/health", "")
    assert received == [method] * attempts
