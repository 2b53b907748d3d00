"""Responses that commands may receive from agents, proxies and other programs."""

import socket

import pytest

from discovery.api_client.client import ProtocolError, ResponseReader, StatusError, send_request

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKS = OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n"
COMPLETE = OK + b"content-LENGTH: 2\r\n\r\nab"


def read(data: bytes) -> tuple[int, bytes]:
    client, server = socket.socketpair()
    with client:
        with server:
            server.sendall(data)
        with ResponseReader(client) as response:
            response.read_head()
            return response.status, response.read(1) + response.readall()


@pytest.mark.parametrize(
    "data",
    [
        COMPLETE,
        COMPLETE + b"junk",
        CHUNKS + b"0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\nab",
        b"HTTP/1.1 100 Continue\r\n\r\n" + COMPLETE,
    ],
)
def test_complete_response_is_read(data: bytes) -> None:
    assert read(data) == (200, b"ab")


@pytest.mark.parametrize("data", [b"", OK, COMPLETE[:-1], CHUNKS])
def test_incomplete_response_fails(data: bytes) -> None:
    with pytest.raises(ProtocolError, match="EOF"):
        read(data)


@pytest.mark.parametrize(("status", "prefix"), [(403, ""), (500, "rpc error making call: ")])
@pytest.mark.parametrize("hops", [1, 2, 3])
def test_error_does_not_repeat_the_prefix_of_forwarding(status: int, prefix: str, hops: int) -> None:
    error = StatusError(status, b"rpc error making call: " * hops + b"reason")
    assert str(error) == f"Unexpected response code: {status} ({prefix}reason)"


def test_other_protocol_is_quoted() -> None:
    with pytest.raises(ProtocolError, match="malformed HTTP response: 'SSH-2'"):
        read(b"SSH-2\r\n")


def test_line_break_in_header_is_refused_without_showing_the_value() -> None:
    with socket.socket() as connection, pytest.raises(ProtocolError, match=r'^invalid header field value for "Token"$'):
        send_request(connection, "GET", "/", {"Token": "secret\nOther: 1"}, ())
