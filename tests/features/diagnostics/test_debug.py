"""Tests of `debug` with an agent whose configuration, data and log contain secrets."""

import base64
import gzip
import json
import signal
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent, fresh_address
from tests.framework.command_line import TIMEOUT_SECONDS, run_in_process, start
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("child processes", "signals")

TOKEN = "PLANTED-management"
KEY = base64.b64encode(b"k" * 32).decode()
CONFIG = {
    "enable_debug": True,
    "enable_script_checks": True,
    "encrypt": KEY,
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN, "default": TOKEN}},
    "node_meta": {"database": "PLANTED-meta"},
    "http_config": {"response_headers": {"X-Shared": "PLANTED-header"}},
    "services": [{"name": "web", "meta": {"login": "PLANTED-service"}}],
    "checks": [
        {"name": "script", "args": ["echo", "-pPLANTED-argument"], "interval": "1s"},
        {"name": "http", "http": "http://user:PLANTED@127.0.0.1:1/PLANTED-path", "body": "PLANTED-body", "interval": "1s"},
    ],
    "watches": [
        {"type": "key", "key": "a", "args": ["sh", "-c", "echo PLANTED-output"]},
        {"type": "key", "key": "a", "args": ["sh", "-c", "echo PLANTED-failure; exit 1"]},
        {"type": "key", "key": "a", "handler_type": "http", "http_handler_config": {"path": "http://127.0.0.1:1/PLANTED-hook"}},
    ],
}


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("agent")
    (directory / "agent.json").write_text(json.dumps(CONFIG))
    started = Agent(directory, "node1", "-dev", f"-config-dir={directory}").start()
    try:
        assert started.ready().put("a", b"")
        yield started
    finally:
        started.kill()


def read_bundle(path: Path) -> dict[str, bytes]:
    with tarfile.open(path) as archive:
        return {Path(entry.name).name: file.read() for entry in archive if (file := archive.extractfile(entry))}


def test_bundle_has_all_files_and_no_planted_secret(agent: Agent, address: str, tmp_path: Path) -> None:
    def record_handlers() -> dict[str, bytes]:
        (tmp_path / "b.tar.gz").unlink(missing_ok=True)
        flags = ("-duration=2s", "-output=b", f"-token={TOKEN}", "-node=node1", *agent.flags)
        process = start("debug", *flags, address=address, directory=tmp_path)
        values = (f"PLANTED-{number}".encode() for number in range(10**6))
        until(lambda: agent.put(f"a?token={TOKEN}&x=PLANTED", next(values)) and process.poll() is not None, "the bundle", 90)
        assert process.communicate()[0] == "Saved debug archive: b.tar.gz\n"
        files = read_bundle(tmp_path / "b.tar.gz")
        return files if all(text in files.get("logs.json", b"") for text in (b"handler finished", b"handler failed")) else {}

    files = until(record_handlers, "a recording during which the handlers run", 120)
    assert json.loads(files["index.json"])["Errors"] == {}
    assert json.loads(files["agent.json"])["DebugConfig"]["ACLResolverSettings"]["ACLDefaultPolicy"] == "deny"
    assert (tmp_path / "b.tar.gz").stat().st_mode & 0o077 == 0
    files["profile.prof"] = gzip.decompress(files["profile.prof"])
    for name, content in files.items():
        for secret in (b"PLANTED", base64.b64encode(b"PLANTE"), KEY.encode()):
            assert secret not in content, name


def test_interrupted_recording_is_saved(address: str, tmp_path: Path) -> None:
    process = start("debug", "-duration=1h", "-capture=logs", "-output=b", address=address, directory=tmp_path)
    assert process.stderr is not None
    until(lambda: process.stderr and process.stderr.readline().startswith("Recording for"), "the recording")
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == 0
    assert "index.json" in read_bundle(tmp_path / "b.tar.gz")


def test_bundle_without_an_agent_explains_the_missing_files(tmp_path: Path) -> None:
    result = run_in_process(
        "debug", "-archive=false", "-output=b", address=f"{fresh_address()}:1", variables={}, directory=tmp_path
    )
    assert "agent.json is missing" in result.err
    assert "connection refused" in json.loads((tmp_path / "b/index.json").read_text())["Errors"]["logs.json"]
    assert "Start the agent" in (tmp_path / "b/doctor.json").read_text()


@pytest.mark.parametrize("flag", ["-output=old", "-output=missing/b", "-capture=all", "-duration=0s", "-interval=-1s"])
def test_invalid_option_is_refused_before_the_recording(address: str, tmp_path: Path, flag: str) -> None:
    (tmp_path / "old.tar.gz").touch()
    result = run_in_process("debug", flag, address=address, variables={}, directory=tmp_path)
    assert result.code == 1
    assert flag.partition("=")[0] in result.err
    assert "Recording" not in result.err
