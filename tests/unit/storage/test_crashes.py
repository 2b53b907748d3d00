"""Processes that are killed or run out of disk space while they write: every acknowledged entry must be synced and readable."""

import random
import re
import resource
import signal
import subprocess
import sys
from pathlib import Path

from tests.framework.paths import ROOT
from tests.unit.storage.rig import entry, needs_strace, read_log, small_disk


def appender(directory: Path, seed: int, limit: int | None = None) -> list[str]:
    arguments = [] if limit is None else [str(limit)]
    return [sys.executable, "-m", "tests.unit.storage.appender", str(directory), str(seed), *arguments]


def environment() -> dict[str, str]:
    return {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}


def last_line(output: bytes) -> tuple[int, int]:
    """Return index and term of the last complete acknowledgement."""
    index, term = output.decode().rsplit("\n", 2)[-2].split()
    return int(index), int(term)


def check(directory: Path, acknowledged: tuple[int, int]) -> None:
    """Check that the log contains the acknowledged entry. Only entries of an unacknowledged write may follow it."""
    log = read_log(directory)
    index, term = acknowledged
    assert log.hard_state.term >= term
    assert log.hard_state.vote in ("", f"vote of {log.hard_state.term}")
    if log.hard_state.term == term:
        assert log.base_index + len(log.entries) >= index
        assert log.base_index >= index or log.entries[index - log.base_index - 1].term == term
    assert all(item == entry(item.index, item.term) for item in log.entries)


def test_killed_processes_lose_no_acknowledged_entry(tmp_path: Path) -> None:
    seed = 20
    rng = random.Random(seed)
    acknowledged = 0
    for run in range(12):
        process = subprocess.Popen(appender(tmp_path, run), cwd=ROOT, env=environment(), stdout=subprocess.PIPE)
        assert process.stdout is not None
        output = b"".join(process.stdout.readline() for _ in range(rng.randrange(1, 200)))
        process.send_signal(signal.SIGKILL)
        output += process.stdout.read()
        process.wait()
        acknowledged += output.count(b"\n")
        check(tmp_path, last_line(output))
    assert acknowledged > 500


def test_entries_are_synced_before_they_are_acknowledged(tmp_path: Path) -> None:
    """Checks the system calls: there must be no write to the log between the last fsync and the acknowledgement."""
    strace = needs_strace()
    trace = tmp_path / "trace"
    command = [
        strace,
        "-f",
        "-y",
        "-o",
        str(trace),
        "-e",
        "trace=pwrite64,fsync,fdatasync,write",
        *appender(tmp_path / "log", 1, 30),
    ]
    subprocess.run(command, cwd=ROOT, env=environment(), check=True, stdout=subprocess.DEVNULL)
    unsynced = acknowledged = syncs = 0
    for line in trace.read_text().splitlines():
        if re.search(r" pwrite64\(\d+<[^>]*raft\.db-wal>", line):
            unsynced += 1
        elif re.search(r" f(data)?sync\(\d+<[^>]*raft\.db-wal>", line):
            unsynced = 0
            syncs += 1
        elif re.search(r' write\(1<[^>]*>, "\d+ \d+\\n"', line):
            assert unsynced == 0, line
            acknowledged += 1
    assert acknowledged == 30
    assert syncs >= 30


def test_failed_fsync_is_never_acknowledged(tmp_path: Path) -> None:
    """The 40th fsync and all later ones fail. The process exits, and all earlier acknowledged entries are readable."""
    strace = needs_strace()
    fault = "inject=fsync,fdatasync:error=EIO:when=40+"
    command = [strace, "-f", "-o", "/dev/null", "-e", fault, *appender(tmp_path, 1, 10_000)]
    process = subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, check=False)
    assert b"failed: " in process.stderr
    assert b"disk I/O error" in process.stderr
    assert 1 <= process.stdout.count(b"\n") < 40
    check(tmp_path, last_line(process.stdout))


def test_file_size_limit_loses_no_acknowledged_entry(tmp_path: Path) -> None:
    """Simulates a full disk without mounting one."""

    def limited() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, 300_000))

    process = subprocess.run(
        appender(tmp_path, 1), cwd=ROOT, env=environment(), capture_output=True, check=False, preexec_fn=limited
    )
    assert process.returncode == 1
    assert b"failed: " in process.stderr
    check(tmp_path, last_line(process.stdout))


def test_full_disk_loses_no_acknowledged_entry(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "300k") as disk:
        process = subprocess.run(appender(disk / "log", 1), cwd=ROOT, env=environment(), capture_output=True, check=False)
        assert process.returncode == 1
        assert b"failed: " in process.stderr
        acknowledged = last_line(process.stdout)
        subprocess.run(["cp", "-a", str(disk / "log"), str(tmp_path / "copy")], check=True)
    check(tmp_path / "copy", acknowledged)
