"""Profiles of a real agent. `go tool pprof` checks their encoding in the long tests."""

import gzip
import shutil
import socket
import subprocess
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("other programs")
each_profile = pytest.mark.parametrize(
    ("name", "value_type", "code"),
    [
        ("profile", "cpu", "discovery.http."),
        ("heap", "inuse_space", "state/"),
        ("goroutine", "goroutine", "discovery.server.leader."),
        ("trace", "wall", "discovery.server."),
    ],
)


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    agent = Agent(tmp_path_factory.mktemp("profiles"), "profiled", "-dev", "-hcl=enable_debug = true")
    try:
        yield agent.start().ready()
        assert "Traceback" not in agent.log()
    finally:
        agent.kill()


def record_during_writes(agent: Agent, name: str) -> bytes:
    with ThreadPoolExecutor() as threads:
        profile = threads.submit(agent.exchange, "GET", f"/debug/pprof/{name}?seconds=1")
        while not profile.done():
            assert agent.put(str(uuid.uuid4()), b"value")
        return profile.result()[2]


@each_profile
def test_profile_names_the_working_code(agent: Agent, name: str, value_type: str, code: str) -> None:
    def names_code() -> bool:
        profile = gzip.decompress(record_during_writes(agent, name))
        assert value_type.encode() in profile
        return code.encode() in profile

    # On a busy machine, one second may yield few samples.
    until(names_code, f"a sample in {code}", timeout=240)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("go") is None, reason="needs the program go")
@each_profile
def test_pprof_shows_the_working_code(agent: Agent, tmp_path: Path, name: str, value_type: str, code: str) -> None:
    def shows_code() -> bool:
        (tmp_path / name).write_bytes(record_during_writes(agent, name))
        report = subprocess.check_output(["go", "tool", "pprof", "-traces", tmp_path / name], text=True)
        assert f"Type: {value_type}" in report
        return code in report

    # The first call compiles pprof. On a busy machine, one second may yield few samples.
    until(shows_code, f"a sample in {code}", timeout=240)


def test_index_and_text_format_are_readable(agent: Agent) -> None:
    assert b"goroutine" in agent.http("GET", "/debug/pprof/")
    assert b"\tdiscovery.daemon.run._Process.run\t" in agent.http("GET", "/debug/pprof/goroutine?debug=1")


@pytest.mark.parametrize(("target", "status"), [("cmdline", 404), ("heap?seconds=-1", 400), ("trace?seconds=601", 400)])
def test_invalid_profile_request_is_refused(agent: Agent, target: str, status: int) -> None:
    assert agent.status_of("GET", f"/debug/pprof/{target}")[0] == status


def test_recording_excludes_others_until_its_client_disconnects(agent: Agent) -> None:
    with socket.create_connection((agent.address, HTTP_PORT)) as connection:
        connection.sendall(b"GET /debug/pprof/profile?seconds=600 HTTP/1.1\r\nHost: a\r\n\r\n")
        until(lambda: b"record_processor_time" in agent.http("GET", "/debug/pprof/goroutine?debug=1"), "the recording to start")
        assert agent.status_of("GET", "/debug/pprof/profile")[0] == 409
    until(lambda: agent.exchange("GET", "/debug/pprof/profile?seconds=1"), "the recording to end")
