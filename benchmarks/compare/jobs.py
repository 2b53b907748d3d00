"""Jobs that send requests as fast as possible, with wrk and dnsperf."""

import argparse
import math
import re
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping

from tests.framework.agents import DNS_PORT, HTTP_PORT, Agent

from benchmarks.support.measuring import Load, LoadFailed, parse_report

from .comparison import Run
from .servers import Servers, read_mebibytes, sum_cpu_seconds

HTTPS_PORT = 8501
Job = Callable[[int], Load]
"""Function that runs for the given seconds. Raises `LoadFailed`."""


def add_job_options(parser: argparse.ArgumentParser, seconds: int) -> None:
    parser.add_argument("--seconds", type=int, default=seconds, help="Duration of each job.")
    parser.add_argument(
        "--only", type=lambda text: tuple(text.split(",")), default="", help="Prefixes of job names, separated by commas."
    )


def run_with_file(command: list[str], text: str) -> str:
    """Run a command whose last argument is a file that contains `text`, and return its output."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(text)
        file.flush()
        return subprocess.check_output([*command, file.name], text=True)


def create_http_job(
    server: Agent, connections: int, *, path: str = "", script: str = "", port: int = HTTP_PORT, token: str = ""
) -> Job:
    """Return a job that reads `path`, or sends the requests of a Lua script. Port 8501 has TLS."""
    scheme = "https" if port == HTTPS_PORT else "http"
    command = ["wrk", f"{scheme}://{server.address}:{port}{path}", "-t1", f"-c{connections}", "--latency"]
    command += ["-H", f"X-Consul-Token: {token}", "--timeout=10s"] if token else []
    return lambda seconds: parse_report(run_with_file([*command, f"-d{seconds}s", "--script"], script))


def create_dns_job(server: Agent, queries: str) -> Job:
    """Return a job that repeats the queries, which are lines of a name and a type."""

    def run(seconds: int) -> Load:
        command = ["dnsperf", "-s", server.address, "-p", str(DNS_PORT), "-l", str(seconds), "-c", "8", "-q", "200", "-d"]
        report = run_with_file(command, queries)
        figures = {name: float(value) for name, value in re.findall(r"Queries ([a-z ]+):\s+([\d.]+)", report)}
        completed = int(figures["completed"])
        if f"NOERROR {completed} " not in report or completed < figures["sent"] * 0.99:
            raise LoadFailed(f"queries failed:\n{report[-1000:]}")
        return Load(completed, figures["per second"], math.nan)

    return run


def run_jobs(run: Run, servers: Servers, jobs: Mapping[str, Job]) -> None:
    """Run the selected jobs. A job with failed requests is reported as such, and gives no other figures."""
    for name, job in jobs.items():
        if not name.startswith(run.options.only):
            continue
        before = sum_cpu_seconds(servers.all)
        try:
            load = job(run.options.seconds)
        except LoadFailed as error:
            print(f"{run.system} {name}: {error}", file=sys.stderr)
            run.add(f"{name}: FAILED in a round", 1)
            continue
        run.add(f"{name}: per second", load.per_second)
        if not math.isnan(load.p99_ms):
            run.add(f"{name}: p99 ms", load.p99_ms)
        run.add(f"{name}: CPU us of all servers", (sum_cpu_seconds(servers.all) - before) / load.requests * 1e6)
    run.add("MiB of a server after the load", statistics.mean(read_mebibytes(server, "VmRSS") for server in servers.all))
