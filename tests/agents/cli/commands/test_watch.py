"""Tests of `watch` and `monitor`."""

import json
import select
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent
from tests.framework.command_line import TIMEOUT_SECONDS, FakeAgent, run, start
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("child processes")

PAIR = {"LockIndex": 0, "Key": "a", "Flags": 3, "Value": "eA==", "CreateIndex": 5, "ModifyIndex": 6}
EXPECTED_PAIR = {"Key": "a", "CreateIndex": 5, "ModifyIndex": 6, "LockIndex": 0, "Flags": 3, "Value": "eA==", "Session": ""}

SINGLE_READS = [
    ("-type=key -key=a", "GET /v1/kv/a", [PAIR], EXPECTED_PAIR),
    ("-type=keyprefix -prefix=a", "GET /v1/kv/a?recurse=", [PAIR], [EXPECTED_PAIR]),
    ("-type=services", "GET /v1/catalog/services", {"web": ["v1"]}, {"web": ["v1"]}),
    ("-type=nodes -stale -datacenter=dc2", "GET /v1/catalog/nodes?dc=dc2&stale=", [{"Node": "n"}], [{"Node": "n"}]),
    (
        "-type=service -service=web -tag=a -tag=b -passingonly=true",
        "GET /v1/health/service/web?passing=1&tag=a&tag=b",
        [],
        [],
    ),
    ("-type=service -service=web -passingonly=false", "GET /v1/health/service/web", [], []),
    ("-type=checks", "GET /v1/health/state/any", [], []),
    ("-type=checks -state=warning", "GET /v1/health/state/warning", [], []),
    ("-type=checks -service=web", "GET /v1/health/checks/web", [], []),
    ("-type=event", "GET /v1/event/list", [], []),
    ("-type=event -name=a", "GET /v1/event/list?name=a", [], []),
]


@pytest.mark.parametrize(("flags", "line", "response", "expected"), SINGLE_READS, ids=lambda value: str(value)[:30])
def test_watch_without_program_prints_the_data_once(
    flags: str, line: str, response: Any, expected: Any, fake_agent: FakeAgent
) -> None:
    fake_agent.set_response(line, response)
    self_line = "GET /v1/agent/self" + ("?dc=dc2&stale=" if "dc2" in flags else "")
    fake_agent.set_response(self_line, {})
    result = fake_agent.run("watch", *flags.split(" "))
    assert result == (0, json.dumps(expected, indent=4) + "\n", "")
    assert fake_agent.request_lines == [self_line, line]


def test_watch_prints_null_for_missing_keys(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/agent/self", {})
    assert fake_agent.run("watch", "-type=key", "-key=a") == (0, "null\n", "")
    assert fake_agent.run("watch", "-type=keyprefix", "-prefix=a") == (0, "null\n", "")


def read_lines(process: subprocess.Popen[str], count: int) -> list[str]:
    assert process.stdout is not None
    return [process.stdout.readline().rstrip("\n") for _ in range(count)]


def interrupt(process: subprocess.Popen[str], number: signal.Signals = signal.SIGINT) -> tuple[int, str, str]:
    process.send_signal(number)
    out, err = process.communicate(timeout=TIMEOUT_SECONDS)
    return process.returncode, out, err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_watch_runs_the_program_after_each_change(number: signal.Signals, agent: Agent, address: str) -> None:
    agent.http("DELETE", "/v1/kv/w?recurse")
    process = start("watch", "-type=key", "-key=w/k", 'cat; echo "at $CONSUL_INDEX"', address=address)
    assert read_lines(process, 1) == ["null"]
    assert read_lines(process, 1)[0].startswith("at ")
    agent.put("w/k", b"1")
    document, index = read_lines(process, 2)
    assert document.startswith('{"Key":"w/k","CreateIndex":')
    assert json.loads(document)["Value"] == "MQ=="
    assert index == f"at {json.loads(document)['ModifyIndex']}"
    agent.put("w/other", b"1")
    agent.put("w/k", b"2")
    document, _ = read_lines(process, 2)
    assert json.loads(document)["Value"] == "Mg=="
    agent.http("DELETE", "/v1/kv/w/k")
    assert read_lines(process, 1) == ["null"]
    read_lines(process, 1)
    assert interrupt(process, number) == (0, "", "")


def test_watch_reports_a_service_that_becomes_healthy(agent: Agent, address: str) -> None:
    script = "python3 -c 'import json,sys; print(len(json.load(sys.stdin)))'"
    process = start("watch", "-type=service", "-service=slow", "-passingonly=true", script, address=address)
    assert read_lines(process, 1) == ["0"]
    agent.http("PUT", "/v1/agent/service/register", {"Name": "slow", "Check": {"TTL": "10m"}})
    agent.http("PUT", "/v1/agent/check/pass/service:slow")
    assert read_lines(process, 1) == ["1"]
    assert interrupt(process) == (0, "", "")
    agent.http("PUT", "/v1/agent/service/deregister/slow")


def test_watch_passes_only_new_events(agent: Agent, address: str) -> None:
    assert run("event", "-name=old", address=address).code == 0
    until(lambda: agent.http("GET", "/v1/event/list"), "the event to arrive")
    process = start("watch", "-type=event", "cat", address=address)
    assert [event["Name"] for event in json.loads(read_lines(process, 1)[0])] == ["old"]
    for name in ("first", "second"):
        assert run("event", f"-name={name}", "hello", address=address).code == 0
        [event] = json.loads(read_lines(process, 1)[0])
        assert (event["Name"], event["Payload"]) == (name, "aGVsbG8=")
    assert interrupt(process) == (0, "", "")


@pytest.mark.parametrize(
    ("arguments", "out", "err"),
    [
        (("echo hi; exit 3",), "hi\n", "Error executing handler: exit status 3\n"),
        (("kill -9 $$",), "", "Error executing handler: signal: killed\n"),
        (("-shell=false", "/nosuch"), "", "Error starting handler: fork/exec /nosuch: no such file or directory\n"),
    ],
)
def test_failed_program_ends_the_watch(arguments: tuple[str, ...], out: str, err: str, address: str) -> None:
    assert run("watch", "-type=services", *arguments, address=address) == (1, out, err)


def test_watch_ignores_a_program_that_does_not_read_stdin(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/agent/self", {})
    fake_agent.set_response("GET /v1/catalog/services", {f"service-{number}": [] for number in range(20000)})
    process = start("watch", "-type=services", "echo done", address=fake_agent.address)
    assert read_lines(process, 1) == ["done"]
    assert interrupt(process)[0] == 0


def test_interrupt_stops_the_program_of_a_watch(address: str) -> None:
    process = start("watch", "-type=services", "echo $$; exec sleep 1000", address=address)
    [pid] = read_lines(process, 1)
    assert interrupt(process) == (0, "", "")
    assert not Path(f"/proc/{pid}").exists()


def test_watch_reports_a_failed_request_and_retries(fake_agent: FakeAgent) -> None:
    fake_agent.set_response("GET /v1/agent/self", {})
    fake_agent.set_response("GET /v1/catalog/services", b"No cluster leader", 500)
    process = start("watch", "-type=services", "cat", address=fake_agent.address)
    assert process.stderr is not None
    error_line = process.stderr.readline()
    assert error_line in [
        f"Watch (type: services) errored: Unexpected response code: 500 (No cluster leader), retry in {seconds}s\n"
        for seconds in range(2, 6)
    ]
    fake_agent.set_response("GET /v1/catalog/services", {"back": []})
    assert read_lines(process, 1) == ['{"back":[]}']
    assert interrupt(process)[0] == 0


# --- Monitor --------------------------------------------------------------------------------------------------------


def test_monitor_streams_the_log_until_interrupted(agent: Agent, address: str) -> None:
    process = start("monitor", "-log-level=debug", address=address)
    _wait_for_log_line(agent, process)
    assert interrupt(process)[0::2] == (0, "")


def _wait_for_log_line(agent: Agent, process: subprocess.Popen[str]) -> str:
    """Reload the agent, which writes log lines, until one is printed."""

    def line() -> str:
        agent.status_of("PUT", "/v1/agent/reload")
        assert process.stdout is not None
        ready, _, _ = select.select([process.stdout], [], [], 0.2)
        return process.stdout.readline() if ready else ""

    return until(line, "a log line")


@pytest.mark.parametrize("flags", [("-log-json",), ("-format=json",)])
def test_monitor_prints_json_lines(flags: tuple[str, ...], agent: Agent, address: str) -> None:
    process = start("monitor", *flags, "-log-level=debug", address=address)
    document = json.loads(_wait_for_log_line(agent, process))
    assert document["@level"] in ("trace", "debug", "info", "warn", "error")
    assert {"@message", "@timestamp"} <= document.keys()
    assert interrupt(process)[0::2] == (0, "")


def test_monitor_refuses_unknown_log_levels(address: str) -> None:
    text = "Error starting monitor: Unexpected response code: 400 (Unknown log level: bogus)\n"
    assert run("monitor", "-log-level=bogus", address=address) == (1, "", text)


def test_monitor_reports_that_the_agent_stopped(tmp_path: Path) -> None:
    other = Agent(tmp_path, "gone", "-dev").start()
    try:
        other.ready()
        process = start("monitor", "-log-level=debug", address=f"{other.address}:8500")
        _wait_for_log_line(other, process)
        other.kill()
        _, err = process.communicate(timeout=TIMEOUT_SECONDS)
        assert (process.returncode, err) == (1, "The agent closed the log stream: it has stopped or is no longer reachable.\n")
    finally:
        other.kill()
