"""Measures the cost of the agent on every machine, which mostly waits and runs checks. `everyday` measures its requests.

Each system has one server and one client agent with ten services, and all of them run until the end. The systems are idle or
run checks during the same seconds, and take turns at the other work, so that a busy machine slows them equally. Times are
CPU time of the client agent and its scripts, or of the command. Steps:
  idle         CPU time, wake-ups (context switches of all threads) and memory
  checks       all of the steps http, tcp, https and script: one run of a check whose interval is one second. HTTPS uses
               X25519 for the key exchange, and does not verify the certificate.
  commands     commands such as `kv get`
  many_checks  (only if named) a further agent runs --checks HTTP checks every 10 s. One round, one system after the other.
  start        a further agent starts, until it has answered a read

With --hardened, the agents have the settings that `discovery init` writes (see varied_load.py). Requests reach the client agent
without TLS, and use its default token, which has a policy.
"""

import asyncio
import contextlib
import http.client
import itertools
import json
import os
import resource
import ssl
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import uvloop
from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds, read_proc_figure

from .comparison import Run, add_steps, create_parser, open_comparison
from .servers import Servers, get_pid, read_mebibytes, time_until
from .varied_load import ADMIN_TOKEN, create_token, harden
from .writers import start_loop

TARGET_PORT, TARGET_TLS_PORT = 9080, 9443
RULES = " ".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in ("key", "service", "node", "session"))
COMMAND_RUNS = 3
"""Runs of a command in one round."""
COMMANDS = ("kv get a", "members", "catalog services", "version")
INTERVAL_SECONDS, LATE_SECONDS, MANY_CHECKS_SECONDS = 10, 10.5, 30


class Target:
    """HTTP and HTTPS server for the checks of one system. It runs in a thread."""

    def __init__(self, directory: Path) -> None:
        self.address, self.connections = fresh_address(), 0
        self.arrivals: dict[bytes, list[float]] = defaultdict(list)
        """Times of the requests, by their path."""
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*Ca(directory, "target-ca").issue("target"))
        context.set_ecdh_curve("X25519")
        loop = start_loop(uvloop.new_event_loop)
        for port, tls in ((TARGET_PORT, None), (TARGET_TLS_PORT, context)):
            listening = asyncio.start_server(self._reply, self.address, port, ssl=tls, backlog=4096)
            asyncio.run_coroutine_threadsafe(listening, loop).result()

    async def _reply(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            request = await reader.readuntil(b"\r\n\r\n")
            self.arrivals[request.split()[1]].append(time.monotonic())
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


def call(agent: Agent, method: str, path: str, body: object = None) -> Any:
    """Send a request on a new connection. Unlike `Agent.http`, do not ask the agent to close it: most clients do not."""
    with contextlib.closing(http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=20)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        data = response.read()
    if response.status != 200:
        raise OSError(f"{method} {path}: {response.status} {data[:200]!r}")
    return json.loads(data) if data else None


def read_cpu_us(agent: Agent) -> float:
    """Return the CPU time of an agent and of its scripts that have ended."""
    fields = Path(f"/proc/{get_pid(agent)}/stat").read_text().rpartition(")")[2].split()
    return (read_cpu_seconds(get_pid(agent)) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")) * 1e6


def count_wake_ups(agent: Agent) -> int:
    """Return how often the threads of an agent have waited. Preemptions depend on the other processes, and do not count."""
    pid = get_pid(agent)
    threads = Path(f"/proc/{pid}/task").iterdir()
    return sum(read_proc_figure(pid, f"task/{thread.name}/status", "voluntary_ctxt_switches") for thread in threads)


class System:
    """Server, client agent and target of one program. `cleanup` kills the agents."""

    def __init__(self, run: Run, cleanup: contextlib.ExitStack) -> None:
        self.run, self.target = run, Target(run.directory)
        server_settings, self.settings = (harden(run, role) if run.options.hardened else "" for role in ("server", "client"))
        self.servers = cleanup.enter_context(Servers(run.system, run.program, run.directory, size=1, settings=server_settings))
        self.servers.start()
        self.server, self.flags = self.servers.all[0], ["-enable-script-checks"]
        if run.options.hardened:
            token = create_token(self.server, RULES)
            self.flags.append(f'-hcl=acl {{ tokens {{ agent = "{ADMIN_TOKEN}" default = "{token}" }} }}')
        self.client = self.servers.start_client(self.settings, *self.flags)
        self.call = partial(call, self.client)
        self.call("PUT", "/v1/kv/a", 1)
        for number in range(10):
            self.call("PUT", "/v1/agent/service/register", {"Name": f"local-{number}", "Port": 80})


def take_turns(systems: Sequence[System]) -> Iterator[System]:
    """Yield each system once for each round. Every second round has the opposite order."""
    for number in range(systems[0].run.options.rounds):
        yield from reversed(systems) if number % 2 else systems


def observe(
    systems: Sequence[System], seconds: float, *counters: Callable[[System], float]
) -> Iterator[tuple[System, list[float]]]:
    """Yield for each round and system how much each counter has grown in a second."""
    for _ in range(systems[0].run.options.rounds):
        started, before = time.monotonic(), [[counter(system) for counter in counters] for system in systems]
        time.sleep(seconds)
        elapsed, after = time.monotonic() - started, [[counter(system) for counter in counters] for system in systems]
        for system, olds, news in zip(systems, before, after, strict=True):
            yield system, [(new - old) / elapsed for old, new in zip(olds, news, strict=True)]


def measure_idle(systems: Sequence[System]) -> None:
    time.sleep(5)
    counters = (lambda system: read_cpu_us(system.client), lambda system: count_wake_ups(system.client))
    for system, (cpu_us, wake_ups) in observe(systems, 2 * systems[0].run.options.seconds, *counters):
        system.run.add("idle: CPU us a second", cpu_us)
        system.run.add("idle: wake-ups a second", wake_ups)
    for system in systems:
        system.run.add("idle: MiB", read_mebibytes(system.client, "VmRSS"))
        system.run.add("idle: MiB anonymous", read_mebibytes(system.client, "RssAnon"))


def all_pass(agent: Agent) -> bool:
    return all(check["Status"] == "passing" for check in call(agent, "GET", "/v1/agent/checks").values())


def measure_checks(kind: str, count: int, define: Callable[[str], dict[str, object]], systems: Sequence[System]) -> None:
    """Run `count` checks on each client agent. `define` gets the address of the target."""
    for system, number in itertools.product(systems, range(count)):
        system.call("PUT", "/v1/agent/check/register", {"Name": f"c{number}", "Interval": "1s", **define(system.target.address)})
    for system in systems:
        until(partial(all_pass, system.client), f"all {kind} checks to pass")
    time.sleep(2)
    counters = (lambda system: read_cpu_us(system.client), lambda system: system.target.connections)
    for system, (cpu_us, connections) in observe(systems, systems[0].run.options.seconds, *counters):
        system.run.add(f"one {kind} check: CPU us", cpu_us / (count if kind == "script" else connections))
    for system in systems:
        assert all_pass(system.client), f"some {kind} checks of {system.run.system} have failed"
        system.run.add(f"{count} {kind} checks: MiB", read_mebibytes(system.client, "VmRSS"))
        for number in range(count):
            system.call("PUT", f"/v1/agent/check/deregister/c{number}")


def measure_commands(systems: Sequence[System]) -> None:
    def read_children_ms() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return (usage.ru_utime + usage.ru_stime) * 1e3

    for command, system in itertools.product(COMMANDS, take_turns(systems)):
        environment, before = os.environ | {"CONSUL_HTTP_ADDR": f"{system.client.address}:{HTTP_PORT}"}, read_children_ms()
        for _ in range(COMMAND_RUNS):
            subprocess.run([*system.run.program, *command.split()], env=environment, check=True, stdout=subprocess.DEVNULL)
        system.run.add(f"command `{command}`: CPU ms", (read_children_ms() - before) / COMMAND_RUNS)


def measure_many_checks(systems: Sequence[System]) -> None:
    for system in systems:
        run_many_checks(system, system.run.options.checks)


def run_many_checks(system: System, count: int) -> None:
    """Measure from the time when the catalog has all checks as passing. Asking the server for results costs the agent nothing."""

    def find_checks(*states: str) -> set[str]:
        checks = (check for state in states for check in call(system.server, "GET", f"/v1/health/state/{state}"))
        return {check["CheckID"] for check in checks if check["CheckID"].startswith("many-")}

    names, file, target = [f"many-{number}" for number in range(count)], system.run.directory / "checks.json", system.target
    url, interval = f"http://{target.address}:{TARGET_PORT}", f"{INTERVAL_SECONDS}s"
    file.write_text(json.dumps({"checks": [{"name": name, "http": f"{url}/{name}", "interval": interval} for name in names]}))
    agent, label = system.servers.launch_client(system.settings, *system.flags, f"-config-file={file}"), f"{count} HTTP checks"
    seconds = time_until(lambda: len(find_checks("passing")) == count, 180, 2)
    system.run.add(f"{label}: s until all pass in the catalog", seconds)
    started, cpu_us, connections = time.monotonic(), read_cpu_us(agent), target.connections
    failed: set[str] = set()
    while (ended := time.monotonic()) < started + MANY_CHECKS_SECONDS:
        time.sleep(1)
        failed |= find_checks("warning", "critical")
    cpu_us, connections = read_cpu_us(agent) - cpu_us, target.connections - connections
    system.run.add(f"{label}: % of a core", cpu_us / (ended - started) / 1e4)
    system.run.add(f"{label}: CPU us for one run", cpu_us / max(1, connections))
    system.run.add(f"{label}: MiB", read_mebibytes(agent, "VmRSS"))
    system.run.add(f"{label}: checks with a false result", len(failed))
    agent.kill()
    # The start and the end count as runs, so that a check that has stopped is late.
    runs = ([started, *(at for at in target.arrivals[f"/{name}".encode()] if started < at < ended), ended] for name in names)
    gaps = [later - earlier for times in runs for earlier, later in itertools.pairwise(times)]
    system.run.add(f"{label}: longest s between two runs", max(gaps))
    system.run.add(f"{label}: runs after more than {LATE_SECONDS} s", sum(gap > LATE_SECONDS for gap in gaps))


def measure_start(systems: Sequence[System]) -> None:
    for system in take_turns(systems):
        agent = system.servers.launch_client(system.settings, *system.flags)
        system.run.add("start: ms until the first read", time_until(partial(call, agent, "GET", "/v1/kv/a"), 60, 0.01) * 1e3)
        system.run.add("start: CPU ms", read_cpu_us(agent) / 1e3)
        agent.kill()


CHECK_STEPS = {
    "http": partial(measure_checks, "HTTP", 100, lambda host: {"HTTP": f"http://{host}:{TARGET_PORT}/"}),
    "tcp": partial(measure_checks, "TCP", 100, lambda host: {"TCP": f"{host}:{TARGET_PORT}"}),
    "https": partial(
        measure_checks, "HTTPS", 30, lambda host: {"HTTP": f"https://{host}:{TARGET_TLS_PORT}/", "TLSSkipVerify": True}
    ),
    "script": partial(measure_checks, "script", 20, lambda _: {"Args": ["/bin/true"]}),
}
# The last two steps leave failed members behind, which the other agents then gossip about.
STEPS: dict[str, Callable[[Sequence[System]], None]] = {
    "idle": measure_idle,
    **CHECK_STEPS,
    "commands": measure_commands,
    "many_checks": measure_many_checks,
    "start": measure_start,
}


def main() -> None:
    parser = create_parser(__doc__, rounds=7)
    add_steps(parser, ("idle", "checks", "commands", "start"), list(STEPS))
    parser.add_argument("--hardened", action="store_true", help="The settings that `discovery init` writes.")
    parser.add_argument("--seconds", type=int, default=2, help="Duration of a round of checks. An idle round is twice as long.")
    parser.add_argument("--checks", type=int, default=5000, help="Number of checks of the step many_checks.")
    options = parser.parse_args()
    # Go ignores OpenSSL's configuration. If that prefers another key exchange, the programs would not do the same work.
    os.environ["OPENSSL_CONF"] = os.devnull
    with open_comparison(options) as comparison, comparison.record_failure("The comparison"), contextlib.ExitStack() as cleanup:
        systems = [System(cleanup.enter_context(comparison.open_run(column)), cleanup) for column in comparison.programs]
        for name, step in STEPS.items():
            if name in options.only or (name in CHECK_STEPS and "checks" in options.only):
                step(systems)


if __name__ == "__main__":
    main()
