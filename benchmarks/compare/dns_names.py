"""Measures DNS throughput from a cold cache, with more and more names. Needs dnsperf.

dnsperf asks one server for each name in turn, which is the worst order for a cache. Each service has --instances instances, and
every third name is an SRV query. The report has the first and the last period of each run, to show whether throughput recovers
while the load continues.

With --competitors, the agent shares one core with that many busy processes, like a container with a CPU limit.
"""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from tests.framework.agents import Agent

from .comparison import Run, compare, create_parser
from .jobs import create_dns_job
from .servers import Servers, get_pid, sum_cpu_seconds
from .varied_load import ADMIN_TOKEN, build_instance_operations, create_token, harden

_INSTANCES_PER_TRANSACTION = 20


def fill(server: Agent, services: int, instances: int) -> None:
    pairs = [(service, instance) for service in range(services) for instance in range(instances)]
    for start in range(0, len(pairs), _INSTANCES_PER_TRANSACTION):
        batch = pairs[start : start + _INSTANCES_PER_TRANSACTION]
        server.http("PUT", "/v1/txn", [each for pair in batch for each in build_instance_operations(*pair)], timeout=30)


def throttle(agent: Agent, competitors: int, cleanup: contextlib.ExitStack) -> None:
    """Move the agent to one core, and start busy processes there. `cleanup` kills them."""
    core = {max(os.sched_getaffinity(0))}
    for thread in Path(f"/proc/{get_pid(agent)}/task").iterdir():
        os.sched_setaffinity(int(thread.name), core)
    for _ in range(competitors):
        # The kernel may divide a core between sessions before it divides it between processes.
        process = cleanup.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"], start_new_session=True))
        cleanup.callback(process.kill)
        os.sched_setaffinity(process.pid, core)


def measure(run: Run) -> None:
    options = run.options
    settings = harden(run) if options.hardened else ""
    with Servers(run.system, run.program, run.directory, size=1, settings=settings) as servers, contextlib.ExitStack() as cleanup:
        servers.start()
        agent = servers.all[0]
        if options.hardened:
            create_token(agent)
        fill(agent, -(-sum(options.names) // 3), options.instances)
        agents = [agent]
        if options.client:
            settings = harden(run, "client") if options.hardened else ""
            agent = servers.start_client(settings, f'-hcl=acl {{ tokens {{ agent = "{ADMIN_TOKEN}" }} }}')
            agents.append(agent)
        if options.competitors:
            throttle(agent, options.competitors, cleanup)
        first = 0
        for count in options.names:
            # Each run has its own names, so that it starts with a cold cache.
            forms = ("svc-{}.service.consul SRV\n", "svc-{}.service.consul A\n", "v1.svc-{}.service.consul A\n")
            job = create_dns_job(agent, "".join(forms[number % 3].format(number // 3) for number in range(first, first + count)))
            first += count
            for period in range(1, options.periods + 1):
                before = sum_cpu_seconds(agents)
                load = job(options.seconds)
                if period in (1, options.periods):
                    run.add(f"{count} names, period {period}: per second", load.per_second)
                    run.add(f"{count} names, period {period}: CPU us", (sum_cpu_seconds(agents) - before) / load.requests * 1e6)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--names", type=int, nargs="+", default=[1000, 5000, 20_000], help="Number of names in each run.")
    parser.add_argument("--instances", type=int, default=10, help="Instances of each service.")
    parser.add_argument("--seconds", type=int, default=10, help="Duration of a period.")
    parser.add_argument("--periods", type=int, default=2, help="Number of periods in each run.")
    parser.add_argument("--competitors", type=int, default=0, help="Busy processes on the agent's core.")
    parser.add_argument("--client", action="store_true", help="Query a client agent, and count the CPU time of both agents.")
    parser.add_argument("--hardened", action="store_true", help="The settings that `discovery init` writes.")
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
