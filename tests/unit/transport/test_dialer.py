"""Socket options of connections to the server port."""

import socket

from discovery.transport.dialer import configure_socket


def test_idle_connection_notices_a_lost_peer_within_a_minute() -> None:
    with socket.socket() as sock:
        configure_socket(sock)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        idle_seconds = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        probe_seconds = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL)
        # Once the user timeout has passed, Linux closes the connection after one unanswered probe (tcp(7)).
        assert 0 < sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) <= idle_seconds * 1000
        assert idle_seconds + probe_seconds <= 60
