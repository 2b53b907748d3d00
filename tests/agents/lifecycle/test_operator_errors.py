"""Messages that operators get for mistakes in options, certificates and commands."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.__main__ import main
from tests.framework import command_line
from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.operations.tls import HTTPS_PORT, SERVER_NAME, files
from tests.framework.waiting import until


def run(*arguments: str) -> str:
    result = command_line.run(*arguments)
    return result.out + result.err


def run_validate(directory: Path, settings: str) -> int:
    (directory / "agent.hcl").write_text(f'data_dir = "{directory}" bind_addr = "127.0.0.1" {settings}')
    return main(["validate", str(directory / "agent.hcl")])


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Ca:
    return Ca(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, ca: Ca) -> Iterator[Agent]:
    settings = f"{files(ca, ca.issue('server', SERVER_NAME))} verify_incoming = true verify_outgoing = true"
    agent = Agent(tmp_path_factory.mktemp("tls"), "s1", "-dev", "-log-json", f"-https-port={HTTPS_PORT}", f"-hcl={settings}")
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def find_events(agent: Agent, text: str) -> list[dict[str, object]]:
    return until(lambda: [json.loads(line) for line in agent.log().splitlines() if text in line], f"a log line with {text}")


def test_finding_8_common_options_are_not_ignored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = """
        watches = [{ type = "nodes" args = ["true"] }]
        telemetry { statsd_address = "127.0.0.1:1" statsite_address = "127.0.0.1:2" dogstatsd_addr = "127.0.0.1:3" }
        serf_lan_allowed_cidrs = ["127.0.0.0/8"]
        log_sublevels { "agent.http" = "debug" }
    """
    assert run_validate(tmp_path, settings) == 0
    assert "no effect" not in capsys.readouterr().err


@pytest.mark.effect_of("log_json")
def test_finding_10_json_log_has_separate_fields(server: Agent) -> None:
    event = find_events(server, "cluster leadership acquired")[0]
    assert (event["@message"], type(event["term"])) == ("cluster leadership acquired", int)


def test_finding_12_validate_refuses_a_foreign_key(tmp_path: Path, ca: Ca, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_validate(tmp_path, files(ca, (ca.issue("a", "a")[0], ca.issue("b", "b")[1]))) == 1
    assert "key_file" in capsys.readouterr().err


def test_finding_12_agent_without_tls_learns_the_setting(server: Agent, tmp_path: Path) -> None:
    client = Agent(tmp_path, "c1", f"-retry-join={server.address}", '-hcl=performance { rpc_hold_timeout = "100ms" }').start()
    try:
        until(lambda: b"verify_outgoing" in client.status_of("GET", "/v1/kv/a")[2], "an error that names the setting")
        assert find_events(server, "connection without TLS")[0]["@level"] == "warn"
    finally:
        client.kill()


def test_finding_12_command_without_certificate_learns_the_reason(server: Agent, ca: Ca) -> None:
    address = f"-http-addr=https://{server.address}:{HTTPS_PORT}"
    advice = "certificate required. The agent requires a client certificate. Set -client-cert"
    assert advice in run("members", address, f"-ca-file={ca.file}", f"-tls-server-name={SERVER_NAME}")
    assert find_events(server, "no certificate")[0]["@level"] == "warn"


@pytest.mark.processes("child processes")
def test_finding_12_help_shows_defaults() -> None:
    assert "(default 365)" in run("tls", "cert", "create", "-h")
