"""Figures of processes, and the reports of load generators."""

import re
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

MILLISECONDS = {"us": 1e-3, "ms": 1.0, "s": 1e3, "m": 6e4}


class LoadFailed(Exception):
    """Run of a load generator in which requests failed."""


class Load(NamedTuple):
    """Report of a load generator."""

    requests: int
    per_second: float
    p99_ms: float


def parse_report(report: str) -> Load:
    """Convert the output of `wrk --latency`. Raises `LoadFailed`."""
    requests = int(re.findall(r"(\d+) requests in", report)[0])
    if not requests or "Non-2xx" in report or "Socket errors" in report:
        raise LoadFailed(f"requests failed:\n{report}")
    rate = re.findall(r"Requests/sec:\s+([\d.]+)", report)[0]
    p99, unit = re.findall(r"^\s+99%\s+([\d.]+)(\w+)", report, re.MULTILINE)[0]
    return Load(requests, float(rate), float(p99) * MILLISECONDS[unit])


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, more exactly than /proc has it. Raises `OSError` if it has ended."""
    # This is the clock that `clock_getcpuclockid` returns on Linux.
    return time.clock_gettime((~pid << 3) | 2)


def read_processor_seconds(process: subprocess.Popen[bytes] | None) -> float:
    assert process is not None
    return read_cpu_seconds(process.pid)


def read_proc_figure(pid: int, file: str, name: str) -> int:
    """Return a figure of /proc/PID/status or smaps_rollup in KiB, or of io in bytes. Return 0 if the process has ended."""
    try:
        return int(re.findall(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[0])
    except OSError, IndexError:
        return 0
