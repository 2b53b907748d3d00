"""A connection that is reset before the agent accepts it has no address, but its request can still be read."""

import signal
import socket
import struct
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, run_agent

pytestmark = pytest.mark.processes("signals")


@pytest.mark.effect_of("http_config.allow_write_http_from")
def test_reset_connection_does_not_count_as_a_client_of_the_socket_file(tmp_path: Path) -> None:
    with run_agent(tmp_path, "dev", "-dev", '-hcl=http_config { allow_write_http_from = ["127.0.0.9/32"] }') as agent:
        address = (agent.address, HTTP_PORT)
        agent.signal(signal.SIGSTOP)
        for _ in range(20):
            with socket.create_connection(address, source_address=("127.0.0.8", 0)) as connection:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                connection.sendall(b"PUT /v1/kv/forbidden HTTP/1.0\r\nContent-Length: 1\r\n\r\n1")
        agent.signal(signal.SIGCONT)
        # The second write begins after the agent has handled the earlier connections.
        for _ in range(2):
            with socket.create_connection(address, source_address=("127.0.0.9", 0)) as connection:
                connection.sendall(b"PUT /v1/kv/allowed HTTP/1.0\r\nContent-Length: 1\r\n\r\n1")
                assert b" 200 " in connection.makefile("rb").readline()
        assert agent.http("GET", "/v1/kv/?keys") == ["allowed"]
        assert "Traceback" not in agent.log()
