"""Measures the registration of Kubernetes' Services in the catalog, with a real API server.

    scripts/bench kubernetes_sync [--services 1000] [--endpoints 10]

`kube-apiserver` must be in PATH. One server has the catalog, and a client agent synchronizes. Each row has the CPU
time of both, the memory of the client agent, and the instances that it has written. A start includes that of the process.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.framework.agents import Agent, run_agent
from tests.framework.features.kubernetes.manifests import Manifest, endpoints, service
from tests.framework.features.kubernetes.sync_api_server import run_api_server
from tests.framework.operations.metrics import METRICS, read_sync_metric
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds, read_proc_figure

IDLE_SECONDS = 60
CHANGES = 50


def create_slice(number: int, size: int) -> Manifest:
    return endpoints(f"s{number}", [f"10.{1 + number // 256}.{number % 256}.{1 + host}" for host in range(size)])


def read_usage(client: Agent, server: Agent) -> list[float]:
    seconds = [read_cpu_seconds(agent.process.pid) if agent.process else 0.0 for agent in (client, server)]
    return [time.perf_counter(), *seconds, read_sync_metric(client, "writes") if client.process else 0.0]


@contextlib.contextmanager
def measuring(name: str, client: Agent, server: Agent, repetitions: int = 1) -> Iterator[None]:
    before = read_usage(client, server)
    yield
    seconds, own, of_server, writes = (
        (new - old) / repetitions for old, new in zip(before, read_usage(client, server), strict=True)
    )
    assert client.process is not None
    memory = read_proc_figure(client.process.pid, "status", "VmRSS") >> 10
    print(f"| {name} | {seconds:.2f} | {own:.3f} | {of_server:.3f} | {memory} | {writes:,.0f} |", flush=True)


def start_and_wait(client: Agent) -> None:
    client.log_file.unlink(missing_ok=True)
    client.start()
    until(lambda: "services of Kubernetes synchronized" in client.log(), "the synchronization", 300)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=1000)
    parser.add_argument("--endpoints", type=int, default=10, help="of each Service")
    arguments = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="discovery-sync-")))
        api = stack.enter_context(run_api_server(directory))
        server = stack.enter_context(run_agent(directory, "server", "-server", "-bootstrap"))
        client = Agent(directory, "client", f"-retry-join={server.address}", METRICS, api.flag)
        stack.callback(client.kill)
        api.grant_role()
        print(
            "| step | time, s | CPU of the agent, s | CPU of the server, s | memory of the agent, MiB | writes |\n"
            + "|---" * 6
            + "|"
        )
        with measuring("start without Services", client, server):
            start_and_wait(client)
        client.kill()

        numbers = range(arguments.services)
        manifests = [service(f"s{number}", labels={"app": f"s{number}"}, clusterIP="None") for number in numbers]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(api.apply, [*manifests, *(create_slice(number, arguments.endpoints) for number in numbers)]))
        with measuring("first start", client, server):
            start_and_wait(client)
        with measuring("a minute without changes", client, server):
            time.sleep(IDLE_SECONDS)
        delays = []
        with measuring("one change", client, server, len(numbers[:CHANGES])):
            for number in numbers[:CHANGES]:
                time.sleep(0.1)
                path = f"/v1/health/service/s{number}-shop"
                index, started = server.exchange("GET", path)[1]["X-Consul-Index"], time.perf_counter()
                api.apply(create_slice(number, arguments.endpoints - 1))
                assert len(server.http("GET", f"{path}?index={index}")) == arguments.endpoints - 1
                delays.append((time.perf_counter() - started) * 1e3)
        client.kill()
        with measuring("restart", client, server):
            start_and_wait(client)
        print(f"From Kubernetes to the catalog: median {statistics.median(delays):.0f} ms, at most {max(delays):.0f} ms")


if __name__ == "__main__":
    main()
