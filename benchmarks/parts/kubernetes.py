"""Compares the CPU time of three of our servers and three of etcd under Kubernetes' API server.

    python -m benchmarks.parts.kubernetes etcd=PROGRAM [NAME=PROGRAM_OF_ANOTHER_ETCD ...]

`kube-apiserver` must be in PATH. The programs alternate in each round, each time with a new cluster, and ratios refer to the
first one. Each client creates ConfigMaps of 2 KB, updates each twice, reads it, and deletes every second one. After 50 objects,
it lists them. A failed request ends the benchmark. CPU is the time of the three servers for one request, without the API server.
"""

import argparse
import itertools
import statistics
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from tests.framework.features.etcd.servers import find_leader, run_discovery, run_etcd
from tests.framework.features.kubernetes.api_server import ApiServer

from benchmarks.support.measuring import read_processor_seconds
from benchmarks.support.medians import Result, parse_program, print_medians

VALUE_BYTES = 2048
OBJECTS_PER_LIST = 50


def run_client(api: ApiServer, objects: int, path: str) -> list[float]:
    """Send the requests for `objects` ConfigMaps below `path` on one connection. Return the duration of each in seconds."""
    durations: list[float] = []

    def call(method: str, target: str, body: object = None) -> Any:
        response = connection.request(method, target, json=body).raise_for_status()
        durations.append(response.elapsed.total_seconds())
        return response.json()

    with api.connect() as connection:
        for number in range(1, objects + 1):
            item = call("POST", path, {"metadata": {"name": str(number)}, "data": {"value": "a" * VALUE_BYTES}})
            for letter in "bc":
                item = call("PUT", f"{path}/{number}", item | {"data": {"value": letter * VALUE_BYTES}})
            call("GET", f"{path}/{number}")
            if number % 2:
                call("DELETE", f"{path}/{number}")
            if number % OBJECTS_PER_LIST == 0:
                call("GET", path)
    return durations


def run_round(etcd: str | None, clients: int, objects: int) -> Result:
    """Measure a new cluster of the program `etcd`, or of our servers if it is None."""
    run_servers = partial(run_etcd, etcd) if etcd else run_discovery
    with tempfile.TemporaryDirectory(prefix="discovery-kubernetes-") as directory, run_servers(Path(directory)) as servers:
        api = ApiServer(Path(directory))
        with api.running(servers), ThreadPoolExecutor(clients) as pool:
            paths = [api.create_namespace(f"client-{number}") for number in range(clients)]
            leader, started = find_leader(servers), time.perf_counter()
            before = sum(read_processor_seconds(server.process) for server in servers)
            durations = list(itertools.chain(*pool.map(partial(run_client, api, objects // clients), paths)))
            seconds = sum(read_processor_seconds(server.process) for server in servers) - before
            rate = len(durations) / (time.perf_counter() - started)
            if not leader.is_leader():
                raise SystemExit("the leader changed during the measurement; repeat it on a quiet machine")
    return Result(rate, statistics.quantiles(durations, n=100)[-1] * 1e3, seconds / len(durations) * 1e6)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="*", type=parse_program, metavar="NAME=PROGRAM")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--objects", type=int, default=1600, help="ConfigMaps of all clients together")
    options = parser.parse_args()
    results: dict[str, list[Result]] = defaultdict(list)
    for number, (name, etcd) in itertools.product(range(1, options.rounds + 1), [*options.programs, ("discovery", None)]):
        results[name].append(run_round(etcd, options.clients, options.objects))
        print(f"round {number} {name:10} {results[name][-1].format()}", flush=True)
    print_medians("kubernetes", results)


if __name__ == "__main__":
    main()
