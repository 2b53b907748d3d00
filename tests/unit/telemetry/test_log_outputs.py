"""Retention of log files, and outputs of the log that fail."""

import io
import json
import logging
import socket
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.base.redaction import Redactor
from discovery.telemetry import fields
from discovery.telemetry.logs import JsonFormatter, LogOptions, Logs, TextFormatter

log = logging.getLogger("agent")


def write_lines(options: LogOptions, count: int = 3) -> str:
    """Log some lines, and return the standard output."""
    stream = io.StringIO()
    with closing(Logs(options, stream)):
        for number in range(count):
            log.info("line %d", number)
    return stream.getvalue()


@pytest.fixture
def syslog(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory:
        monkeypatch.setattr("discovery.telemetry.log_outputs._SYSLOG_ADDRESS", f"{directory}/log")
        yield f"{directory}/log"


@pytest.mark.parametrize("name", ["a.log", "a[1].log", ""])
@pytest.mark.parametrize(("keep", "left"), [(1, 2), (-1, 1), (0, 4), (3, 4), (5, 4)])
def test_limit_of_files_holds_across_starts(tmp_path: Path, name: str, keep: int, left: int) -> None:
    for _ in range(4):
        write_lines(LogOptions(file=f"{tmp_path}/{name}", rotate_bytes=1, rotate_max_files=keep), 1)
    assert len(list(tmp_path.iterdir())) == left


def test_start_appends_to_the_log_file(tmp_path: Path) -> None:
    for _ in range(2):
        write_lines(LogOptions(file=f"{tmp_path}/a.log"), 1)
    assert (tmp_path / "a.log").read_text().count("line 0") == 2


def test_device_is_never_rotated(tmp_path: Path) -> None:
    (link := tmp_path / "a.log").symlink_to("/dev/null")
    write_lines(LogOptions(file=str(link), rotate_bytes=1))
    assert list(tmp_path.iterdir()) == [link]


def test_directory_without_slash_gives_a_log_file_beside_it(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    write_lines(LogOptions(file=f"{tmp_path}/logs"))
    assert "line 2" in (tmp_path / "logs.log").read_text()


def test_only_older_files_of_the_same_log_are_deleted(tmp_path: Path) -> None:
    others = {tmp_path / name for name in ("a-audit-1700000000000000000.log", "a-1.log", "a-backup.log")}
    for file in (*others, tmp_path / "a-9000000000000000000.log"):
        file.touch()
    write_lines(LogOptions(file=f"{tmp_path}/a.log", rotate_bytes=1, rotate_max_files=-1))
    (current,) = set(tmp_path.iterdir()) - others
    assert "line 2" in current.read_text()
    assert all(file.exists() for file in others)


def test_log_file_continues_while_it_cannot_be_rotated(tmp_path: Path) -> None:
    directory, moved, stream = tmp_path / "logs", tmp_path / "moved", io.StringIO()
    directory.mkdir()
    with closing(Logs(LogOptions(file=f"{directory}/a.log", rotate_bytes=1), stream)) as logs:
        directory.rename(moved)
        for _ in range(3):
            log.info("before")
        logs.flush()
        directory.mkdir()
        log.info("after")
    assert stream.getvalue().count("[WARN]") == 1
    assert next(moved.iterdir()).read_text().count("before") == 3
    assert "after" in next(directory.iterdir()).read_text()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device without space")
def test_full_disk_gives_one_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    full = io.TextIOWrapper(io.BufferedWriter(io.FileIO("/dev/full", "w")))
    monkeypatch.setattr("discovery.telemetry.log_outputs._open_log", lambda *_: full)
    output = write_lines(LogOptions(file=f"{tmp_path}/a.log"))
    assert (output.count("[INFO]"), output.count("No space left")) == (3, 1)


def test_closed_standard_output_gives_one_warning(tmp_path: Path) -> None:
    stream = io.StringIO()
    with closing(Logs(LogOptions(file=f"{tmp_path}/a.log"), stream)):
        stream.close()
        log.info("first")
        log.info("second")
    output = next(tmp_path.iterdir()).read_text()
    assert (output.count("[INFO]"), output.count('trying: output="standard output"')) == (2, 1)


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_missing_syslog_gives_one_warning_and_is_used_once_it_exists(
    syslog: str, kind: socket.SocketKind, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(Logs(LogOptions(syslog_facility="LOCAL0"))) as logs, socket.socket(socket.AF_UNIX, kind) as daemon:
        log.info("first")
        log.info("second")
        logs.flush()
        daemon.bind(syslog)
        if kind == socket.SOCK_STREAM:
            daemon.listen()
        log.error("third")
        with daemon.accept()[0] if kind == socket.SOCK_STREAM else daemon as connection:
            message, end, _ = connection.recv(1000).partition(b"\0")
    assert (message[:5], message[-5:], end) == (b"<131>", b"third", b"\0")
    captured = capsys.readouterr()
    assert (captured.out.count("[WARN]"), captured.err) == (1, "")


def test_stuck_syslog_does_not_block_the_agent(syslog: str) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(syslog)
        output = write_lines(LogOptions(syslog_facility="LOCAL0"), 2000)
    assert (output.count("[INFO]"), output.count("log lines were dropped")) == (2000, 1)


def test_unknown_syslog_facility_is_refused() -> None:
    with pytest.raises(ValueError, match="invalid syslog_facility LOCAL9"):
        Logs(LogOptions(syslog_facility="LOCAL9"))


@pytest.mark.parametrize(
    ("error", "text"),
    [(TimeoutError(), "timeout"), (ConnectionResetError(), "connection closed"), (KeyError(), "KeyError"), ("", "none given")],
)
def test_no_line_has_an_empty_reason(error: object, text: str) -> None:
    record = logging.makeLogRecord({"name": "discovery", "levelno": logging.INFO, "msg": "failed", **fields(error=error)})
    assert TextFormatter().format(record).partition("error=")[2].strip('"') == text
    assert f'"error": "{text}"' in JsonFormatter().format(record)


@pytest.mark.parametrize(
    "text", ['token="{}"', 'url "http://a/?token={}"', "Authorization: {}\\", 'password={}\n"', "x token={}\t"]
)
def test_hiding_a_secret_leaves_valid_json(text: str) -> None:
    stream, text = io.StringIO(), text.format("s3cr3t")
    with closing(Logs(LogOptions(json=True), stream, Redactor())):
        log.error(text, exc_info=ValueError(text), extra=fields(error=text, token="s3cr3t", ratio=float("nan"), count=2))
    line = json.loads(stream.getvalue(), parse_constant=pytest.fail)
    assert line["count"] == 2
    assert "s3cr3t" not in stream.getvalue()
