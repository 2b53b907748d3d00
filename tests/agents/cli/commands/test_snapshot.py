"""Tests of `snapshot`."""

import socket
import threading
from pathlib import Path

import pytest

from tests.framework.command_line import FakeAgent, run
from tests.framework.samples.archives import META, pack
from tests.framework.samples.snapshots import HEADER, NO_ROWS, ONE_ROW, SERVICE, frame

ARCHIVE = pack(META, HEADER + NO_ROWS)
UNLOADABLE = {
    "no frames": (b"state", "the header is missing"),
    "wrong type": (HEADER + frame(2, [{"Key": 5}]) + ONE_ROW, "Expected `str`, got `int`"),
    "missing node": (HEADER + frame(6, [SERVICE]) + ONE_ROW, 'services: node "n" is missing'),
    "corrupt range": (HEADER + NO_ROWS + HEADER, "the footer is missing"),
}


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    path = tmp_path / "good.snap"
    path.write_bytes(ARCHIVE)
    return path


def test_inspect_prints_the_metadata(archive: Path) -> None:
    expected = "ID           2-354-1795444020186\nSize         33\nIndex        354\nTerm         2\nVersion      1\n\n"
    assert run("snapshot", "inspect", str(archive)) == (0, expected, "")


def test_inspect_prints_json(archive: Path) -> None:
    assert run("snapshot", "inspect", "-format=json", str(archive)).out == (
        '{\n    "ID": "2-354-1795444020186",\n    "Size": 33,\n    "Index": 354,\n    "Term": 2,\n    "Version": 1\n}\n'
    )


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"no archive at all", "failed to decompress snapshot: gzip: invalid header"),
        (b"", "failed to decompress snapshot: EOF"),
        (ARCHIVE[:60], "failed to read snapshot file: "),
    ],
)
def test_inspect_refuses_invalid_snapshots(data: bytes, reason: str, tmp_path: Path) -> None:
    (tmp_path / "bad").write_bytes(data)
    result = run("snapshot", "inspect", str(tmp_path / "bad"))
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith(f"Error verifying snapshot: {reason}")


def test_save_writes_the_snapshot(fake_agent: FakeAgent, tmp_path: Path) -> None:
    fake_agent.set_response("GET /v1/snapshot?stale=", ARCHIVE)
    result = fake_agent.run("snapshot", "save", "-stale", "x.snap", directory=tmp_path)
    assert result == (0, "Saved and verified snapshot to index 354\n", "")
    assert [path.name for path in tmp_path.iterdir()] == ["x.snap"]
    assert (tmp_path / "x.snap").read_bytes() == ARCHIVE


def test_save_keeps_the_old_file_if_the_snapshot_is_corrupt(fake_agent: FakeAgent, archive: Path) -> None:
    fake_agent.set_response("GET /v1/snapshot", ARCHIVE[:-20])
    result = fake_agent.run("snapshot", "save", str(archive))
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith("Error verifying snapshot: ")
    assert archive.read_bytes() == ARCHIVE
    assert len(list(archive.parent.iterdir())) == 1


@pytest.mark.parametrize("command", ["save", "inspect"])
@pytest.mark.parametrize(("state", "reason"), UNLOADABLE.values(), ids=UNLOADABLE)
def test_state_that_cannot_be_restored_is_not_verified(
    fake_agent: FakeAgent, archive: Path, command: str, state: bytes, reason: str
) -> None:
    fake_agent.set_response("GET /v1/snapshot", pack(META, state))
    archive.write_bytes(before := ARCHIVE if command == "save" else pack(META, state))
    result = fake_agent.run("snapshot", command, str(archive))
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith(f"Error verifying snapshot: its state cannot be restored: {reason}")
    assert [path.read_bytes() for path in archive.parent.iterdir()] == [before]


def test_save_keeps_the_snapshot_of_a_later_release_with_a_warning(fake_agent: FakeAgent, archive: Path) -> None:
    fake_agent.set_response("GET /v1/snapshot", later := pack(META, HEADER + frame(99, []) + NO_ROWS))
    result = fake_agent.run("snapshot", "save", str(archive))
    assert (result.code, result.out, archive.read_bytes()) == (0, "Saved snapshot to index 354\n", later)
    assert result.err.startswith("Warning: only the checksums were verified")
    assert "section 99 is unknown" in run("snapshot", "inspect", str(archive)).err


def test_save_accepts_a_snapshot_of_consul(fake_agent: FakeAgent, archive: Path) -> None:
    fake_agent.set_response("GET /v1/snapshot", pack(META, b"\x81\xa9LastIndex\x01"))
    assert fake_agent.run("snapshot", "save", str(archive)) == (0, "Saved and verified snapshot to index 354\n", "")


def test_save_reports_a_missing_directory(fake_agent: FakeAgent, tmp_path: Path) -> None:
    fake_agent.set_response("GET /v1/snapshot", ARCHIVE)
    result = fake_agent.run("snapshot", "save", "missing/x.snap", directory=tmp_path)
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith("Error writing unverified snapshot file: open missing/x.snap.unverified.tmp")
    assert result.err.endswith(": no such file or directory\n")


def test_restore_sends_the_complete_file(fake_agent: FakeAgent, archive: Path) -> None:
    fake_agent.set_response("PUT /v1/snapshot", b"")
    assert fake_agent.run("snapshot", "restore", str(archive)) == (0, "Restored snapshot\n", "")
    assert fake_agent.requests[-1].body == ARCHIVE


def test_restore_prints_the_error_of_the_server(fake_agent: FakeAgent, archive: Path) -> None:
    reason = "failed to decompress snapshot: gzip: invalid header"
    fake_agent.set_response("PUT /v1/snapshot", reason.encode(), 500)
    text = f"Error restoring snapshot: Unexpected response code: 500 ({reason})\n"
    assert fake_agent.run("snapshot", "restore", str(archive)) == (1, "", text)


def test_restore_prints_an_error_that_arrives_during_the_upload(archive: Path) -> None:
    def refuse(listener: socket.socket) -> None:
        with listener.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 500 Error\r\nContent-Length: 8\r\n\r\nno space")
            for _ in range(100):
                connection.recv(1 << 16)

    archive.write_bytes(bytes(30 << 20))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=refuse, args=(listener,), daemon=True).start()
        result = run("snapshot", "restore", f"-http-addr=127.0.0.1:{listener.getsockname()[1]}", str(archive))
    assert result == (1, "", "Error restoring snapshot: Unexpected response code: 500 (no space)\n")
