"""`troubleshoot ports` with real sockets. The lines are those of Consul."""

import json
import socket

import pytest

from discovery.features.diagnostics.commands.troubleshoot import TROUBLESHOOT


def test_ports_are_reported_as_open_or_closed(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        first, second = listening.getsockname()[1], closed.getsockname()[1]
        assert TROUBLESHOOT(["ports", "-host=127.0.0.1", f"-ports={first},{second}"]) == 0
        assert capsys.readouterr().out.splitlines() == [
            f"TCP: Port {first} on 127.0.0.1 is open.",
            f"TCP: Port {second} on 127.0.0.1 is closed, unreachable, or the connection timed out.",
        ]
        monkeypatch.setenv("CONSUL_HTTP_ADDR", "https://127.0.0.1:8501")
        assert TROUBLESHOOT(["ports", "-format=json", f"-ports={first}"]) == 0
        assert json.loads(capsys.readouterr().out) == [{"Host": "127.0.0.1", "Port": first, "Open": True, "Error": ""}]


@pytest.mark.parametrize("ports", ["0", "65536", "http", "1,,2"])
def test_invalid_port_is_refused(capsys: pytest.CaptureFixture[str], ports: str) -> None:
    assert TROUBLESHOOT(["ports", "-host=127.0.0.1", f"-ports={ports}"]) == 1
    assert "Invalid port" in capsys.readouterr().err
