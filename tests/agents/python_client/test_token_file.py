"""Token files as people save them."""

import pytest

from discovery_client import AgentError, Client
from tests.framework.command_line import FakeAgent


@pytest.mark.parametrize("data", [b"secret", b"\xef\xbb\xbfsecret\r\n", b" secret\r"])
def test_token_file_may_have_a_bom_and_any_line_end(tmp_path, data):
    (tmp_path / "token").write_bytes(data)
    agent = FakeAgent("127.0.0.1")
    try:
        with Client(agent.address, token_file=tmp_path / "token") as client:
            client.request("GET", "/v1/kv/a")
    finally:
        agent.close()
    assert {request.headers["X-Consul-Token"] for request in agent.requests} == {"secret"}


def test_token_file_in_utf16_gets_advice(tmp_path):
    (tmp_path / "token").write_text("secret", "utf-16")
    with pytest.raises(AgentError, match=r"byte 0 of .*token: save the file as UTF-8"):
        Client("127.0.0.1:1", token_file=tmp_path / "token").request("GET", "/v1/kv/a")
