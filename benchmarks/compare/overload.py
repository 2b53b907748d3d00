"""Measures what one careless program does to all others, and the cost of requests that no cache can answer. Needs wrk.

The data is that of varied_load, and a writer changes checks and keys all the time.

flood: one address sends one kind of expensive request to the leader, on 190 connections (the default limit is 200). Another
       address makes a DNS lookup, a health lookup, a TTL update, a session renewal and a write there, ten times a second each.
       The floods whose names begin with agent_ go to a client agent, and the other address asks both it and the leader.
cost:  CPU time of all servers for one request of each kind, on 8 connections.
"""

import contextlib
import http.client
import random
import socket
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from dnslib import DNSRecord
from tests.framework.agents import DNS_PORT, HTTP_PORT, Agent
from tests.framework.waiting import until

from .comparison import Run, add_steps, compare, create_parser
from .jobs import run_with_file
from .servers import FAILURES, Servers, read_mebibytes, sum_cpu_seconds, time_until
from .varied_load import KEYS, TRANSACTION, change_until, count_data, fill

PROBE_TIMEOUT_SECONDS = 5.0
PROBE_ADDRESS = "127.0.0.99"
FLOOD_CONNECTIONS, COST_CONNECTIONS, COST_SECONDS = 190, 8, 3
Probe = Callable[[], bool]


def _format_script(method: str, path: str, body: str = "nil") -> str:
    """Return a script for wrk. `path` and `body` are expressions of Lua."""
    return f'function request() return wrk.format("{method}", {path}, {{["Content-Type"] = "application/json"}}, {body}) end'


_get, _put = partial(_format_script, "GET"), partial(_format_script, "PUT")
_NUMBER = "math.random(0, 999)"
FLOODS = {
    "all_checks": _get('"/v1/health/state/any"'),
    "filtered_checks": _get(f'"/v1/health/state/any?filter=ServiceName==%22svc-" .. {_NUMBER} .. "%22"'),
    "key_tree": _get('"/v1/kv/data/" .. math.random(1, 9) .. "?recurse"'),
    "transactions": TRANSACTION % (KEYS - 1),
    "large_transactions": TRANSACTION.replace("1, 8", "1, 64") % (KEYS - 1),
}
AGENT_FLOODS = {"agent_key_tree": FLOODS["key_tree"], "agent_filtered_checks": FLOODS["filtered_checks"]}
COSTS = {
    **FLOODS,
    "filtered_health": _get(f'"/v1/health/service/svc-" .. {_NUMBER} .. "?filter=Service.Port!=" .. math.random(1, 7000)'),
    "node": _get('"/v1/catalog/node/host-" .. math.random(0, 499) .. "?filter=Port!=" .. math.random(1, 7000)'),
    "key_names": _get('"/v1/kv/data/" .. math.random(100, 999) .. "?keys"'),
    "registration": _put(
        '"/v1/catalog/register"',
        f"""'{{"Node":"r' .. {_NUMBER} .. '","Address":"10.9.0.1","Service":{{"Service":"r","Port":'"""
        """ .. math.random(1, 60000) .. '}}'""",
    ),
    "session": _put('"/v1/session/create"', """'{"TTL":"600s"}'"""),
}


def request(agent: Agent, method: str, path: str) -> bool:
    """Send a request from `PROBE_ADDRESS`, on a new connection."""
    connection = http.client.HTTPConnection(agent.address, HTTP_PORT, PROBE_TIMEOUT_SECONDS, (PROBE_ADDRESS, 0))
    with contextlib.closing(connection):
        connection.request(method, path)
        response = connection.getresponse()
        response.read()
        return response.status == 200


def look_up(agent: Agent, name: str) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as link:
        link.settimeout(PROBE_TIMEOUT_SECONDS)
        link.bind((PROBE_ADDRESS, 0))
        link.sendto(DNSRecord.question(name).pack(), (agent.address, DNS_PORT))
        return link.recv(4096)[3] & 15 == 0


def create_probes(run: Run, agent: Agent) -> dict[str, Probe]:
    pick = partial(random.Random(5).randrange, count_data(run)[1])
    agent.http("PUT", "/v1/agent/check/register", {"Name": "probe", "TTL": "1h", "Status": "passing"})
    session = until(lambda: agent.http("PUT", "/v1/session/create", {"TTL": "1h"}), "a session")["ID"]
    return {
        "DNS": lambda: look_up(agent, f"svc-{pick()}.service.consul"),
        "health": lambda: request(agent, "GET", f"/v1/health/service/svc-{pick()}?passing"),
        "TTL update": partial(request, agent, "PUT", "/v1/agent/check/pass/probe"),
        "renewal": partial(request, agent, "PUT", f"/v1/session/renew/{session}"),
        "write": partial(request, agent, "PUT", "/v1/kv/probe"),
    }


def repeat_probe(probe: Probe, stop: threading.Event) -> list[float]:
    """Return the seconds of each call. A failure counts as `PROBE_TIMEOUT_SECONDS`."""
    times: list[float] = []
    while not stop.wait(0.1):
        started, has_passed = time.monotonic(), False
        with contextlib.suppress(*FAILURES):
            has_passed = probe()
        times.append(time.monotonic() - started if has_passed else PROBE_TIMEOUT_SECONDS)
    return times


def watch_memory(agents: list[Agent], stop: threading.Event) -> list[float]:
    """Return the largest resident size of each agent, in MiB."""
    peaks = [0.0] * len(agents)
    while not stop.wait(0.1):
        peaks = [max(peak, read_mebibytes(agent, "VmRSS")) for peak, agent in zip(peaks, agents, strict=True)]
    return peaks


@contextlib.contextmanager
def changing(run: Run, leader: Agent) -> Iterator[tuple[ThreadPoolExecutor, threading.Event]]:
    """Run the writer. Yield threads for further work, and the event that ends it."""
    stop = threading.Event()
    with ThreadPoolExecutor(16) as executor:
        executor.submit(change_until, run, leader, stop)
        try:
            yield executor, stop
        finally:
            stop.set()


def send(agent: Agent, script: str, connections: int, seconds: int) -> int:
    """Run wrk, and return the number of responses. Errors are expected from an overloaded server."""
    command = ["wrk", f"http://{agent.address}:{HTTP_PORT}", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout=60s", "-s"]
    return int(run_with_file(command, script).partition(" requests in")[0].split()[-1])


def wait_until_idle(servers: Servers) -> float:
    """Return the seconds until the servers are idle."""

    def is_idle() -> bool:
        before = sum_cpu_seconds(servers.all)
        time.sleep(0.5)
        return sum_cpu_seconds(servers.all) - before < 0.1

    return time_until(is_idle, 120, 0) - 0.5


def flood(run: Run, servers: Servers, name: str, script: str, client: Agent | None = None) -> None:
    leader, term = servers.find_leader(), servers.read_term()
    probes, agents = create_probes(run, client or leader), [leader, client] if client else [leader]
    if client:
        probes |= {f"{kind} at the leader": probe for kind, probe in create_probes(run, leader).items()}
    sizes = [read_mebibytes(agent, "VmRSS") for agent in agents]
    with changing(run, leader) as (executor, stop):
        results = {kind: executor.submit(repeat_probe, probe, stop) for kind, probe in probes.items()}
        peaks = executor.submit(watch_memory, agents, stop)
        responses = send(client or leader, script, FLOOD_CONNECTIONS, run.options.seconds)
    run.add(f"{name}: responses per second", responses / run.options.seconds)
    for kind, result in results.items():
        run.add(f"{name}: {kind}, median ms", statistics.median(result.result()) * 1e3)
        run.add(f"{name}: {kind}, longest ms", max(result.result()) * 1e3)
    run.add(f"{name}: failed probes", sum(each >= PROBE_TIMEOUT_SECONDS for times in results.values() for each in times.result()))
    for role, size, peak in zip(("leader", "client agent"), sizes, peaks.result(), strict=False):
        run.add(f"{name}: MiB of the {role} before", size)
        run.add(f"{name}: MiB of the {role} at most", peak)
    run.add(f"{name}: s busy afterwards", wait_until_idle(servers))
    run.add(f"{name}: elections", servers.read_term() - term)


def measure_cost(run: Run, servers: Servers, name: str, script: str) -> None:
    leader, before = servers.find_leader(), sum_cpu_seconds(servers.all)
    with changing(run, leader):
        responses = send(leader, script, COST_CONNECTIONS, COST_SECONDS)
    run.add(f"cost of {name}: CPU ms of all servers", (sum_cpu_seconds(servers.all) - before) / max(1, responses) * 1e3)
    run.add(f"cost of {name}: per second", responses / COST_SECONDS)
    wait_until_idle(servers)


def measure(run: Run) -> None:
    def select(step: str, scripts: dict[str, str]) -> dict[str, str]:
        names = set(run.options.only) - {"flood", "cost"} or scripts
        is_selected = step in run.options.only or not {"flood", "cost"} & set(run.options.only)
        return {name: script for name, script in scripts.items() if is_selected and name in names}

    with Servers(run.system, run.program, run.directory) as servers:
        servers.start()
        fill(run._replace(add=lambda figure, value: None), servers.find_leader())
        wait_until_idle(servers)
        for name, script in select("flood", FLOODS).items():
            flood(run, servers, name, script)
        if scripts := select("flood", AGENT_FLOODS):
            client = servers.start_client()
            for name, script in scripts.items():
                flood(run, servers, name, script, client)
        for name, script in select("cost", COSTS).items():
            measure_cost(run, servers, name, script)


def main() -> None:
    parser = create_parser(f"{__doc__}\n--only takes flood, cost, and these names: {', '.join(COSTS | AGENT_FLOODS)}.")
    add_steps(parser, ("flood", "cost"), list(COSTS | AGENT_FLOODS))
    parser.add_argument("--seconds", type=int, default=8, help="Duration of each flood.")
    parser.add_argument("--shrink", type=int, default=1, help="Divisor for the numbers of keys and services.")
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
