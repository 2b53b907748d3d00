"""Reasons that operators see for an unreachable peer."""

import errno
import socket
import ssl
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.features.peering import transport
from discovery.wire.grpc import GrpcError


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (OSError(errno.ECONNREFUSED, "Connect call failed ('10.0.0.9', 8503)"), "connection refused"),
        (OSError(errno.EHOSTUNREACH, "Connect call failed ('10.0.0.9', 8503)"), "no route to host"),
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), "name or service not known"),
        (ssl.SSLEOFError(8, "EOF occurred (_ssl.c:1006)"), "eof occurred"),
        (ConnectionResetError(), "the server has closed the connection"),
    ],
)
async def test_dial_error_has_no_python_details(error: OSError, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "_create_context", Mock())
    monkeypatch.setattr(transport, "_connect", AsyncMock(side_effect=error))
    with pytest.raises(GrpcError, match=f"^{reason}$"):
        await transport.dial("peer:8503", "server", [])
