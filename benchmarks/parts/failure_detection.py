"""Measures failure detection: seconds from the failure of an instance until `?passing` and DNS no longer return it.

    python -m benchmarks.parts.failure_detection --consul PATH --discovery ".venv/bin/discovery" [--rounds 5]
        [--failures agent,machine] [--net 127.0.40] [--json FILE]

Each system runs three servers and three clients on loopback addresses with its default settings and ports, one system after the
other. A TCP check connects to the service every second. Every round has three failures:

  service   the process of the service is killed (SIGKILL), its agent keeps running
  agent     the agent of the service is killed (SIGKILL)
  machine   the agent is stopped (SIGSTOP), like on a machine that hangs: connections are neither answered nor rejected

HTTP on a server, DNS on a server and DNS on another client are polled every 5 ms. Medians and worst cases are printed.
"""

import argparse
import contextlib
import http.client
import json
import random
import shlex
import signal
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.framework.waiting import until

from benchmarks.compare.comparison import print_release

SERVERS, CLIENTS = 3, 3
HTTP_PORT, DNS_PORT, SERVICE_PORT = 8500, 8600, 7000
POLL_INTERVAL = 0.005
TIMEOUT = 120.0
FAILURES = ("service", "agent", "machine")
VIEWS = ("http server", "dns server", "dns client")


class System:
    """Agents of one program; `command` starts it and takes Consul's arguments."""

    def __init__(self, command: str, net: str, directory: Path) -> None:
        self._command = shlex.split(command)
        self._directory = directory
        self.servers = [f"{net}.{number}" for number in range(1, SERVERS + 1)]
        self.clients = [f"{net}.{SERVERS + number}" for number in range(1, CLIENTS + 1)]
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        for address in (*self.servers, *self.clients):
            self.start_agent(address)
        for address in (*self.servers, *self.clients):
            until(partial(get, address, "/v1/status/leader"), f"{address} to see a leader", TIMEOUT)
        until(lambda: len(get(self.servers[0], "/v1/catalog/nodes")) == SERVERS + CLIENTS, "all nodes", TIMEOUT)

    def start_agent(self, address: str) -> None:
        number = address.rpartition(".")[2]
        server = ["-server", f"-bootstrap-expect={SERVERS}"] if address in self.servers else []
        joins = [f"-retry-join={other}" for other in self.servers]
        with (self._directory / f"{number}.log").open("ab") as log:
            self._processes[address] = subprocess.Popen(
                [*self._command, "agent", *server, f"-node=n{number}", f"-bind={address}", f"-client={address}",
                 f"-data-dir={self._directory / number}", "-retry-interval=1s", "-log-level=warn", *joins],
                stdout=log, stderr=log,
            )  # fmt: skip

    def signal(self, address: str, number: signal.Signals) -> None:
        self._processes[address].send_signal(number)

    def recover(self, address: str, failure: str) -> None:
        if failure == "machine":
            self.signal(address, signal.SIGCONT)
        else:
            self._processes[address].wait()
            self.start_agent(address)

    def stop(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()


# --- Polling ---------------------------------------------------------------------------------------------------------


def get(address: str, path: str) -> Any:
    connection = http.client.HTTPConnection(address, HTTP_PORT, timeout=10)
    with contextlib.closing(connection):
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise OSError(f"{path}: {response.status} {body[:100]!r}")
        return json.loads(body)


def put(address: str, path: str, body: object) -> None:
    connection = http.client.HTTPConnection(address, HTTP_PORT, timeout=10)
    with contextlib.closing(connection):
        connection.request("PUT", path, json.dumps(body))
        if (status := connection.getresponse().status) != 200:
            raise OSError(f"{path}: {status}")


def is_passing(address: str) -> bool:
    return bool(get(address, "/v1/health/service/victim?passing"))


def resolves(address: str) -> bool:
    """Return whether a DNS query for the service has answers."""
    labels = b"".join(bytes((len(label),)) + label for label in (b"victim", b"service", b"consul"))
    query = struct.pack("!6H", 7, 0x0100, 1, 0, 0, 0) + labels + b"\0" + struct.pack("!2H", 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(2)
        udp.sendto(query, (address, DNS_PORT))
        return int.from_bytes(udp.recv(4096)[6:8]) > 0


class Poller(threading.Thread):
    """Polls `probe` and records when it first returns False. Errors are ignored."""

    def __init__(self, probe: Callable[[], bool]) -> None:
        super().__init__(daemon=True)
        self._probe = probe
        self.removed_at = 0.0

    def run(self) -> None:
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, ValueError):
                if not self._probe():
                    self.removed_at = time.monotonic()
                    return
            time.sleep(POLL_INTERVAL)


# --- Failures --------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def service(address: str) -> Iterator[subprocess.Popen[bytes]]:
    code = f"import socket\ns = socket.create_server(({address!r}, {SERVICE_PORT}))\nwhile True: s.accept()[0].close()"
    process = subprocess.Popen([sys.executable, "-c", code])
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def measure_failure(system: System, failure: str) -> dict[str, float]:
    """Return the seconds until each view no longer returns the instance."""
    owner, other, server = system.clients[0], system.clients[1], system.servers[0]
    with service(owner) as process:
        check = {"TCP": f"{owner}:{SERVICE_PORT}", "Interval": "1s", "Timeout": "1s"}
        put(owner, "/v1/agent/service/register", {"Name": "victim", "Check": check})
        until(lambda: is_passing(server) and resolves(server) and resolves(other), "the service in every view", TIMEOUT)
        time.sleep(1.5)
        pollers = {
            "http server": Poller(lambda: is_passing(server)),
            "dns server": Poller(lambda: resolves(server)),
            "dns client": Poller(lambda: resolves(other)),
        }
        for poller in pollers.values():
            poller.start()
        time.sleep(0.5 + random.random())
        failed_at = time.monotonic()
        if failure == "service":
            process.kill()
        else:
            system.signal(owner, signal.SIGKILL if failure == "agent" else signal.SIGSTOP)
        for name, poller in pollers.items():
            poller.join()
            if not poller.removed_at:
                raise SystemExit(f"{failure}: still returned after {TIMEOUT:.0f} s by {name}")
        if failure != "service":
            system.recover(owner, failure)
            until(lambda: is_passing(server), "the service to recover", TIMEOUT)
        return {name: poller.removed_at - failed_at for name, poller in pollers.items()}


def measure(name: str, command: str, net: str, rounds: int, failures: Sequence[str]) -> dict[str, dict[str, list[float]]]:
    found: dict[str, dict[str, list[float]]] = {failure: {view: [] for view in VIEWS} for failure in failures}
    with tempfile.TemporaryDirectory(prefix=f"failure-detection-{name}-") as directory:
        system = System(command, net, Path(directory))
        try:
            system.start()
            for number in range(rounds):
                for failure in failures:
                    for view, seconds in measure_failure(system, failure).items():
                        found[failure][view].append(seconds)
                    times = ", ".join(f"{view} {found[failure][view][-1]:.2f}" for view in VIEWS)
                    print(f"{name}, round {number + 1}, {failure}: {times}", file=sys.stderr, flush=True)
        finally:
            system.stop()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--consul"), parser.add_argument("--discovery"), parser.add_argument("--json")
    parser.add_argument("--rounds", type=int, default=5), parser.add_argument("--net", default="127.0.40")
    parser.add_argument("--failures", default=",".join(FAILURES), help="failures to measure, separated by commas")
    given = parser.parse_args()
    failures = given.failures.split(",")
    if unknown := set(failures) - set(FAILURES):
        parser.error(f"unknown failures: {', '.join(unknown)}")
    if given.consul:
        print_release("consul", shlex.split(given.consul))
    results = {
        name: measure(name, command, given.net, given.rounds, failures)
        for name, command in (("consul", given.consul), ("discovery", given.discovery))
        if command
    }
    print(f"{'seconds, median (worst)':26s}" + "".join(f"{name:>20s}" for name in results))
    for failure in failures:
        for view in VIEWS:
            cells = [result[failure][view] for result in results.values()]
            columns = "".join(f"{f'{statistics.median(cell):.2f} ({max(cell):.2f})':>20s}" for cell in cells)
            print(f"{failure + ', ' + view:26s}{columns}")
    if given.json:
        Path(given.json).write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
