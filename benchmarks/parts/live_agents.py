"""Measures membership with whole agents on loopback: one server, and clients.

Prints the time until every agent sees all others, the time until all know of five killed agents, and whether a pause of five
seconds takes a service out of the catalog.
"""

import argparse
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.framework.agents import Agent, fresh_address
from tests.framework.consul import statuses
from tests.framework.waiting import until

ALIVE, FAILED = 1, 4
KILLED = 5
PAUSE = 5.0


def print_time_until(what: str, probe: Callable[[], bool], since: float) -> None:
    until(probe, what, 120)
    print(f"{what}: {time.monotonic() - since:.1f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--agents", type=int, default=30)
    size = parser.parse_args().agents
    with tempfile.TemporaryDirectory(prefix="discovery-live-") as directory, ExitStack() as stack:
        address = fresh_address()
        join = [f"-retry-join={address}", "-retry-interval=1s"]
        raft = "-hcl=performance { raft_multiplier = 1 }"
        agents = [Agent(Path(directory), "a0", "-server", "-bootstrap", raft, address=address)]
        agents += [Agent(Path(directory), f"a{number}", *join) for number in range(1, size)]
        started = time.monotonic()
        for agent in agents:
            stack.callback(agent.kill)
            agent.start()
        run(agents, started)


def run(agents: list[Agent], started: float) -> None:
    server = agents[0]
    for agent in agents:
        until(partial(statuses, agent), f"{agent.name} to answer", 120)
    print(f"all agents answer, from the first start: {time.monotonic() - started:.1f} s", flush=True)
    all_alive = dict.fromkeys((agent.name for agent in agents), ALIVE)
    print_time_until(
        "every agent sees all others, from the first start",
        lambda: all(statuses(agent) == all_alive for agent in agents),
        started,
    )
    until(lambda: len(server.http("GET", "/v1/catalog/nodes")) == len(agents), "all nodes in the catalog", 120)

    paused = agents[1]
    paused.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80})
    until(lambda: bool(server.http("GET", "/v1/health/service/web?passing")), "the service")
    paused.signal(signal.SIGSTOP)
    deadline, missing = time.monotonic() + PAUSE, 0
    while time.monotonic() < deadline:
        missing += not server.http("GET", "/v1/health/service/web?passing")
        time.sleep(0.1)
    paused.signal(signal.SIGCONT)
    until(lambda: all(statuses(agent) == all_alive for agent in agents), "every agent to see all others after the pause", 120)
    registered = bool(server.http("GET", "/v1/health/service/web?passing"))
    print(f"a pause of {PAUSE:.0f} s: lookups without the service: {missing}, registered afterwards: {registered}", flush=True)

    victims, others = agents[-KILLED:], agents[:-KILLED]
    for victim in victims:
        victim.kill()
    killed_at = time.monotonic()
    expected = all_alive | dict.fromkeys((victim.name for victim in victims), FAILED)
    print_time_until(
        f"all agents know of {KILLED} killed ones", lambda: all(statuses(agent) == expected for agent in others), killed_at
    )


if __name__ == "__main__":
    main()
