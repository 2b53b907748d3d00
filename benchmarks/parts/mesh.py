"""Measures the built-in proxy beside Consul's: requests per second, memory, delay of a denial, and the cost of idle sidecars.

Each pair of proxies uses a single server of its own program. Needs `consul` and `wrk`, and takes less than two minutes.
"""

import argparse
import asyncio
import contextlib
import multiprocessing
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import cast

import uvloop
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.features.mesh.builtin_proxy import DISCOVERY, Host, Proxy, fresh_port
from tests.framework.installed_programs import find
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds
from discovery.features.mesh.commands.connect_proxy import PROXY

SETTINGS = "connect { enabled = true } performance { raft_multiplier = 1 } limits { http_max_conns_per_client = 5000 }"
ROUNDS = 3
LOAD_SECONDS = 2
DENIALS = 10
IDLE_SECONDS = 10
"""One interval of the sidecars' checks."""
LOADS = {
    "requests/s, 32 open connections": ("-c32",),
    "requests/s, 1 open connection": ("-c1",),
    "requests/s, new connections": ("-c8", "-H", "Connection: close"),
}


class WebService(asyncio.Protocol):
    """Service that is much faster than the proxies. Each request of `wrk` arrives in one piece."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        close = b"Connection: close\r\n" if b"close" in data else b""
        self._transport.write(b"HTTP/1.1 200 OK\r\n%bContent-Length: 2\r\n\r\nok" % close if data.startswith(b"GET") else data)


async def serve(address: str, port: int) -> None:
    await (await asyncio.get_running_loop().create_server(WebService, address, port)).serve_forever()


def fork(stack: contextlib.ExitStack, function: Callable[..., object], *arguments: object) -> None:
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)


class Pair:
    """Agent and two sidecars of one program."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, name: str, program: Sequence[str]) -> None:
        agent = Agent(directory, name, "-server", "-bootstrap", f"-hcl={SETTINGS}")
        agent.program = list(program)
        stack.callback(agent.start().kill)
        self.host = Host(agent.ready(), stack)
        self.port, service_port = fresh_port(), fresh_port()
        fork(stack, lambda: uvloop.run(serve(agent.address, service_port)))
        self.host.register("api", LocalServicePort=service_port)
        self.host.register("web", {"api": self.port})
        self.proxies = [self.host.start_proxy(f"-sidecar-for={service}", program=program) for service in ("api", "web")]

    def measure_rate(self, flags: Sequence[str]) -> float:
        command = [str(find("wrk")), "-t1", f"-d{LOAD_SECONDS}s", *flags, f"http://{self.host.agent.address}:{self.port}"]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        if "Socket errors" in output:
            print(f"requests through {self.host.agent.name} failed:\n{output}", file=sys.stderr)
        return float(re.findall(r"Requests/sec:\s*(\S+)", output)[0])

    def measure_denial_ms(self) -> float:
        """Return the time from the start of the write until the first refused connection."""
        intention = {"SourceName": "web", "DestinationName": "api", "SourceType": "consul", "Action": "deny"}
        started = time.monotonic()
        created = self.host.http("POST", "connect/intentions", intention)
        while self.host.reaches(self.port):
            if time.monotonic() - started > 10:
                sys.exit(f"{self.host.agent.name} has not applied a denial within 10 s")
        elapsed = time.monotonic() - started
        self.host.http("DELETE", f"connect/intentions/{created['ID']}")
        self.host.wait_until_allowed(self.port)
        return elapsed * 1000


def read_peak_mebibytes(proxy: Proxy) -> float:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{proxy.process.pid}/status").read_text())[0]) / 1024


def run_sidecar(address: str, service: str) -> None:
    with open(os.devnull, "w") as log, contextlib.redirect_stdout(log):
        PROXY([f"-http-addr={address}:{HTTP_PORT}", f"-proxy-id={service}-sidecar-proxy"])


def add_sidecars(stack: contextlib.ExitStack, host: Host, count: int) -> None:
    """Start sidecars with one upstream each. They are forked, to save time and memory."""
    ports = {f"idle-{number}": fresh_port() for number in range(count)}
    for service, port in ports.items():
        host.register(service, {service: port})
        fork(stack, run_sidecar, host.agent.address, service)
    for port in ports.values():
        host.wait_until_allowed(port)
    until(lambda: not host.http("GET", "health/state/critical"), "all checks to pass")


def measure_idle_percent(host: Host) -> float:
    assert host.agent.process is not None
    before = read_cpu_seconds(host.agent.process.pid)
    time.sleep(IDLE_SECONDS)
    return 100 * (read_cpu_seconds(host.agent.process.pid) - before) / IDLE_SECONDS


def report(name: str, consul: float, own: float) -> None:
    print(f"| {name} | {consul:,.0f} | {own:,.0f} | {own / consul:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sidecars", type=int, default=100, help="Number of idle sidecars.")
    args = parser.parse_args()
    consul = find("consul")
    if consul is None or find("wrk") is None:
        sys.exit("consul and wrk must be in PATH, or in the directory that PEERS names")
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        pairs = [Pair(stack, Path(directory), "consul", [consul]), Pair(stack, Path(directory), "discovery", DISCOVERY)]
        for pair in pairs:
            pair.host.wait_until_allowed(pair.port)
        print("| figure | Consul | discovery | ratio |\n|---|---|---|---|")
        report("memory of a proxy at the start, MiB", *(max(map(read_peak_mebibytes, pair.proxies)) for pair in pairs))
        for name, flags in LOADS.items():
            rounds = [[pair.measure_rate(flags) for pair in pairs] for _ in range(ROUNDS)]
            report(name, *map(statistics.median, zip(*rounds, strict=True)))
        report("peak memory of a proxy, MiB", *(max(map(read_peak_mebibytes, pair.proxies)) for pair in pairs))
        report(
            "longest time until a denial applies, ms", *(max(pair.measure_denial_ms() for _ in range(DENIALS)) for pair in pairs)
        )
        host = pairs[1].host
        before = measure_idle_percent(host)
        print(f"| idle agent, % of a core | | {before:.1f} | |")
        add_sidecars(stack, host, args.sidecars)
        print(f"| added by {args.sidecars} idle sidecars, % of a core | | {measure_idle_percent(host) - before:.1f} | |")


if __name__ == "__main__":
    main()
