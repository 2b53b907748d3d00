"""Progress and colour on terminals and pipes."""

import os
import pty
import subprocess
import threading
from pathlib import Path

import pytest

from tests.framework.command_line import PROGRAM, PROGRESS_LINE, TIMEOUT_SECONDS, FakeAgent, environment, start


@pytest.mark.parametrize(
    ("command", "line", "report"),
    [
        ("snapshot save new.snap", "GET /v1/snapshot", "Saving snapshot..."),
        ("snapshot restore old.snap", "PUT /v1/snapshot", "Restoring snapshot... 3 of 3 bytes sent"),
    ],
)
def test_waiting_command_writes_plain_progress_to_a_pipe(
    fake_agent: FakeAgent, tmp_path: Path, command: str, line: str, report: str
) -> None:
    (tmp_path / "old.snap").write_bytes(b"abc")
    release = fake_agent.blocked_requests[line] = threading.Event()
    with start(*command.split(), address=fake_agent.address, directory=tmp_path) as process:
        assert process.stderr is not None
        assert PROGRESS_LINE.fullmatch(next(text for text in process.stderr if text.startswith(report)))
        release.set()
        assert process.communicate(timeout=TIMEOUT_SECONDS)[0] == ""


@pytest.mark.parametrize("no_color", ["", "1"])
def test_terminal_shows_coloured_progress_and_erases_it(fake_agent: FakeAgent, no_color: str) -> None:
    release = fake_agent.blocked_requests["GET /v1/kv/?recurse="] = threading.Event()
    reader, writer = pty.openpty()
    variables = environment(fake_agent.address, {"TERM": "xterm", "NO_COLOR": no_color})
    with (
        os.fdopen(reader, "rb", buffering=0) as terminal,
        subprocess.Popen([*PROGRAM, "kv", "export"], stdout=writer, stderr=writer, env=variables),
    ):
        os.close(writer)
        shown = terminal.read(1)
        release.set()
        shown += terminal.readline()
    assert b"Exporting keys..." in shown
    assert shown.endswith(b"\r\x1b[K[]\r\n")
    assert (b"\x1b[36m" in shown) == (not no_color)
