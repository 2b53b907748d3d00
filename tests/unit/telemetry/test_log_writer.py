"""Queues of the log: a healthy output gets every line, and every other line is counted."""

import errno
import io
import subprocess
import sys
import threading
import tracemalloc
from collections.abc import Iterator, Sequence
from unittest import mock

import pytest

from discovery.telemetry.log_outputs import LogStream
from discovery.telemetry.log_writer import MAX_QUEUE_BYTES, LogWriter, WriteFailure

BURST_AND_CRASH = """
import contextlib, logging, os, sys
from discovery.telemetry import LogOptions, Logs

os.set_blocking(1, sys.argv[1] == "blocking")
with contextlib.closing(Logs(LogOptions())) as logs:
    logs.capture_standard_streams()
    for number in range(0, 21_000, 3):
        logging.info("%d", number)
        print(number + 1)
        print(number + 2, file=sys.stderr)
    raise RuntimeError("crash")
"""


@pytest.mark.parametrize("mode", ["blocking", "non-blocking"])
def test_healthy_reader_gets_a_burst_and_the_traceback_in_order(mode: str) -> None:
    command = [sys.executable, "-c", BURST_AND_CRASH, mode]
    lines = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False, timeout=60).stdout.splitlines()
    assert [int(line.split()[-1]) for line in lines[:21_000]] == list(range(21_000))
    assert lines[-1] == b"RuntimeError: crash"


class StalledOutput:
    def __init__(self) -> None:
        self.resumed = threading.Event()
        self.closed = threading.Event()
        self.count = 0

    def write(self, lines: Sequence[bytes]) -> Iterator[WriteFailure]:
        self.resumed.wait()
        self.count += len(lines)
        return iter(())

    def close(self) -> None:
        self.closed.set()


@pytest.mark.parametrize(("size", "count"), [(2, 100_000), (1000, 20_000), (1 << 20, 30)])
def test_stalled_output_has_bounded_memory_and_exact_counts(size: int, count: int) -> None:
    output = StalledOutput()
    report_loss = mock.Mock()
    writer = LogWriter("test", output, lambda *_: None, report_loss)
    tracemalloc.start()
    try:
        for _ in range(count):
            writer.write(bytes(size))
        assert tracemalloc.get_traced_memory()[0] < 1.25 * MAX_QUEUE_BYTES
    finally:
        tracemalloc.stop()
        output.resumed.set()
        writer.close()
    assert output.closed.wait(60)
    assert output.count + writer.dropped_lines == count
    report_loss.assert_called_once_with("test", writer.dropped_lines)


@pytest.mark.parametrize("free_bytes", range(12))
def test_full_disk_never_leaves_a_partial_line(free_bytes: int) -> None:
    written = bytearray()

    def write_part(data: memoryview) -> int:
        if len(written) == free_bytes:
            raise OSError(errno.ENOSPC, "full")
        written.append(data[0])
        return 1

    lines = [b"one\n", b"two\n", b"six\n"]
    stream = LogStream(io.StringIO())
    with mock.patch.object(stream, "_write_part", write_part):
        lost = sum(failure.lost_lines for _ in range(2) for failure in stream.write(lines))
        free_bytes = 100
        assert not list(stream.write([b"end\n"]))
    assert written.splitlines(keepends=True) == [*lines[: 6 - lost], b"end\n"]
