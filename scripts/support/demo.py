"""Demonstration: three servers and a client on loopback, and an HTTP service that is resolved over DNS.

The service is resolved before and after the leader is killed, and again by a restarted client without any server.
At a terminal, the servers then return, and the cluster runs with example data until Ctrl-C. All processes end with the
demonstration.
"""

import http.server
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from dnslib import QTYPE, DNSRecord

SERVERS = ("127.0.0.11", "127.0.0.12", "127.0.0.13")
CLIENT = "127.0.0.14"
HTTP_PORT, DNS_PORT, WEB_PORT = 8500, 8600, 8080
TIMEOUT = 120.0


def say(text: str) -> None:
    print(f"==> {text}", flush=True)


def call(method: str, address: str, path: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}:{HTTP_PORT}{path}", data=data, method=method)
    with urllib.request.urlopen(request, timeout=10) as response:
        text = response.read()
    return json.loads(text) if text else None


def until(what: str, probe: Callable[[], Any]) -> Any:
    """Return the first true result of `probe`. End the program with a message after `TIMEOUT` seconds."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        try:
            if result := probe():
                return result
        except OSError, ValueError:
            pass
        time.sleep(0.05)
    sys.exit(f"==> timed out after {TIMEOUT:.0f} s waiting for {what}")


def resolve(address: str, name: str, kind: str) -> list[str]:
    reply = DNSRecord.parse(DNSRecord.question(name, kind).send(address, DNS_PORT, timeout=2))
    return [str(record.rdata) for record in reply.rr if QTYPE[record.rtype] == kind]


def list_callers(service: str, expected: int) -> list[str]:
    """Return the agents at which a service was looked up, or nothing until `expected` of them have reported."""
    callers = call("GET", CLIENT, f"/v1/callers?service={service}")["Callers"]
    found = sorted({f"{caller['Node']} ({caller['Via']})" for caller in callers})
    return found if len(found) >= expected else []


class Hello(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        is_failing = self.path == "/failing"
        self.send_response(503 if is_failing else 200)
        self.end_headers()
        self.wfile.write(b"too many connections to the database\n" if is_failing else b"hello\n")

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@contextmanager
def web_service() -> Iterator[None]:
    server = http.server.ThreadingHTTPServer((CLIENT, WEB_PORT), Hello)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield
    finally:
        server.shutdown()


@contextmanager
def agent(directory: Path, name: str, address: str, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "discovery", "agent", f"-node={name}", f"-bind={address}", f"-client={address}"]
    command += [f"-data-dir={directory / name}", "-hcl=performance { raft_multiplier = 1 }", "-log-level=info", *flags]
    command.append("-hcl=callers { enabled = true }")
    with (directory / f"{name}.log").open("ab") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            yield process
        finally:
            process.kill()
            process.wait()


def register(address: str, name: str, number: int, path: str = "/") -> None:
    """Register an instance whose check requests `path` from the web service."""
    check = {"HTTP": f"http://{CLIENT}:{WEB_PORT}{path}", "Interval": "1s", "Status": "passing"}
    service = {"ID": f"{name}-{number}", "Name": name, "Port": WEB_PORT, "Address": CLIENT, "Tags": ["demo"], "Check": check}
    call("PUT", address, "/v1/agent/service/register", service)


def add_examples() -> None:
    """Add services with one failing instance and one in maintenance, and a key with two versions."""
    for size in (10, 800):
        until("a write", lambda size=size: call("PUT", CLIENT, "/v1/kv/demo/payments/pool", {"max_connections": size}))
    for number, address in enumerate(SERVERS, 1):
        until(f"the agent on {address}", lambda address=address: call("GET", address, "/v1/status/leader"))
        register(address, "payments", number, "/failing" if number == len(SERVERS) else "/")
        register(address, "search", number)
    call("PUT", SERVERS[0], "/v1/agent/service/maintenance/search-1?enable=true&reason=Rebuilding+the+index")
    until("the failing instance", lambda: call("GET", CLIENT, "/v1/health/checks/payments?filter=Status==critical"))
    until("three healthy servers", lambda: call("GET", CLIENT, "/v1/operator/autopilot/health")["FailureTolerance"])


def demo(directory: Path, stack: ExitStack) -> None:
    def start_servers() -> dict[str, subprocess.Popen[bytes]]:
        flags = ["-server", "-bootstrap-expect=3", '-hcl=history { retention = "1d" kv_prefixes = ["demo/"] }', *join]
        return {each: stack.enter_context(agent(directory, f"server{n}", each, *flags)) for n, each in enumerate(SERVERS, 1)}

    started = time.monotonic()
    join = [f"-retry-join={address}" for address in SERVERS]
    say(f"starting three servers on {', '.join(SERVERS)} and a client on {CLIENT} (logs and data in {directory})")
    servers = start_servers()
    client_flags = [*join, "-ui", '-hcl=dns_config { serve_stale_for = "72h" }']
    client = stack.enter_context(agent(directory, "client1", CLIENT, *client_flags))
    leader = until("a leader", lambda: call("GET", SERVERS[0], "/v1/status/leader")).rsplit(":", 1)[0]
    say(f"the servers elected {leader} after {time.monotonic() - started:.1f} s")

    stack.enter_context(web_service())
    until("the client agent", lambda: call("GET", CLIENT, "/v1/status/leader"))
    check = {"HTTP": f"http://{CLIENT}:{WEB_PORT}/", "Interval": "1s"}
    service = {"Name": "web", "Port": WEB_PORT, "Address": CLIENT, "Tags": ["demo"], "Check": check}
    say(f"registering the service `web` (http://{CLIENT}:{WEB_PORT}/) with an HTTP check at the client agent")
    call("PUT", CLIENT, "/v1/agent/service/register", service)
    answer = until("web.service.consul", lambda: resolve(CLIENT, "web.service.consul", "A"))
    say(f"the client agent resolves: web.service.consul A {', '.join(answer)}")
    answer = until("the SRV record", lambda: resolve(SERVERS[1], "web.service.consul", "SRV"))
    say(f"server2 resolves:          web.service.consul SRV {', '.join(answer)}")
    callers = until("the callers", lambda: list_callers("web", expected=2))
    say(f"`discovery callers web` knows who has asked: {', '.join(callers)}")

    say(f"killing the leader {leader} with SIGKILL")
    killed = time.monotonic()
    servers[leader].send_signal(signal.SIGKILL)
    survivors = [address for address in SERVERS if address != leader]
    until("a write through a survivor", lambda: call("PUT", survivors[0], "/v1/kv/demo/after", "still here"))
    say(f"a survivor acknowledged a write {time.monotonic() - killed:.1f} s later")
    new_leader = call("GET", survivors[0], "/v1/status/leader").rsplit(":", 1)[0]
    answer = until("web.service.consul", lambda: resolve(CLIENT, "web.service.consul", "A"))
    say(f"the new leader is {new_leader}, and the client agent resolves: web.service.consul A {', '.join(answer)}")

    say("killing the remaining servers, and restarting the client agent")
    for server in servers.values():
        server.kill()
        server.wait()
    client.send_signal(signal.SIGUSR2)
    client.wait(TIMEOUT)
    stack.enter_context(agent(directory, "client1", CLIENT, *client_flags))
    answer = until("web.service.consul", lambda: resolve(CLIENT, "web.service.consul", "A"))
    say(f"without any server, the client agent still resolves: web.service.consul A {', '.join(answer)}")

    if sys.stdin.isatty() and sys.stdout.isatty():
        say("restarting the servers, and adding services of which one has a failing instance")
        start_servers()
        add_examples()
        say(f"the web UI is at http://{CLIENT}:{HTTP_PORT}/ui/")
        say(f"in a second terminal, try: .venv/bin/discovery status -http-addr={CLIENT}:{HTTP_PORT}")
        say("press Ctrl-C to stop the cluster")
        signal.pause()
    say("done, stopping all agents")


def run(steps: Callable[[Path, ExitStack], None]) -> None:
    """Run a demonstration in a temporary directory, and keep the directory if the demonstration fails."""
    directory = Path(tempfile.mkdtemp(prefix="discovery-demo-"))
    try:
        with suppress(KeyboardInterrupt), ExitStack() as stack:
            steps(directory, stack)
    except BaseException:
        say(f"the demo did not finish; its logs and data are in {directory}")
        raise
    shutil.rmtree(directory)


if __name__ == "__main__":
    # Without a handler, `kill` or a closed terminal would leave the agents running.
    for stop_signal in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop_signal, signal.default_int_handler)
    run(demo)
