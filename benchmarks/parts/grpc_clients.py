"""Measures what gRPC clients without a proxy cost a client agent, and how long they call an instance whose check has failed.

Each client has a connection and a stream of its own, and acknowledges all responses. The last one is grpcio's real resolver, and
calls the service all the time. ACLs deny by default. Takes about a minute.
"""

import argparse
import asyncio
import resource
import statistics
import tempfile
import time
from pathlib import Path

import grpc
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import HttpConnectionManager
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse
from tests.framework.agents import Cluster, running
from tests.framework.features.mesh.envoy import ACL, Mesh
from tests.framework.features.mesh.grpc_clients import GRPCIO, GrpcClient, add_instance

from benchmarks.support.measuring import read_cpu_seconds, read_proc_figure
from discovery.features.mesh.agent import PROXYLESS_PATH
from discovery.features.mesh.xds.messages import CLUSTERS, ENDPOINTS, LISTENERS

INSTANCES = 5
CHANGES = 10
IDLE_SECONDS = 10
QUIET_CALLS = 10 * INSTANCES
"""Calls in a row after which an instance counts as no longer called."""


async def follow(address: str, token: str, updates: asyncio.Semaphore) -> None:
    """Resolve `web` as a client does. Release `updates` for each response with endpoints."""
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    async with grpc.aio.insecure_channel(f"{address}:8502", options) as channel:
        call = channel.stream_stream(PROXYLESS_PATH, DiscoveryRequest.SerializeToString, DiscoveryResponse.FromString)()
        names = {LISTENERS: ["web"]}
        await call.write(DiscoveryRequest(node={"metadata": {"token": token}}, type_url=LISTENERS, resource_names=["web"]))
        async for response in call:
            kind = response.type_url
            await call.write(DiscoveryRequest(type_url=kind, resource_names=names[kind], response_nonce=response.nonce))
            if kind == LISTENERS:
                manager = HttpConnectionManager.FromString(
                    Listener.FromString(response.resources[0].value).api_listener.api_listener.value
                )
                for needed in (CLUSTERS, ENDPOINTS):
                    names[needed] = [manager.route_config.virtual_hosts[0].routes[0].route.cluster]
                    await call.write(DiscoveryRequest(type_url=needed, resource_names=names[needed]))
            elif kind == ENDPOINTS:
                updates.release()


def time_last_call(mesh: Mesh, client: GrpcClient) -> float:
    """Fail a check. Return the seconds from the start of that request to the last reply of its instance."""
    started = last = time.monotonic()
    mesh.api("PUT", "agent/check/fail/web-0")
    quiet = 0
    while quiet < QUIET_CALLS:
        reply = client.call("web")
        assert reply.startswith("web-"), reply
        quiet, last = (0, time.monotonic()) if reply == "web-0" else (quiet + 1, last)
    return last - started


async def measure(mesh: Mesh, group: asyncio.TaskGroup, clients: int, token_count: int) -> None:
    assert mesh.agent.process is not None
    pid, updates = mesh.agent.process.pid, asyncio.Semaphore(0)

    async def wait_for_all() -> None:
        for _ in range(clients - 1):
            await updates.acquire()

    tokens = [mesh.create_token("shop") for _ in range(token_count)]
    flags = (f"-token={tokens[(clients - 2) % token_count]}", f"-grpc-addr={mesh.agent.address}:8502")
    # This loads the modules, which the figures omit.
    GrpcClient(mesh, GRPCIO, *flags).call("other")
    memory, processor = read_proc_figure(pid, "status", "VmRSS"), read_cpu_seconds(pid)
    tasks = [group.create_task(follow(mesh.agent.address, tokens[n % token_count], updates)) for n in range(clients - 1)]
    await wait_for_all()
    print(f"| CPU time to connect, s | {read_cpu_seconds(pid) - processor:.1f} |")
    client = GrpcClient(mesh, GRPCIO, *flags)
    client.expect("web", *(f"web-{number}" for number in range(INSTANCES)))
    processor = read_cpu_seconds(pid)
    await asyncio.sleep(IDLE_SECONDS)
    print(f"| idle, % of a core | {100 * (read_cpu_seconds(pid) - processor) / IDLE_SECONDS:.1f} |")
    processor, delays, durations = read_cpu_seconds(pid), [], []
    for _ in range(CHANGES):
        delays.append(1000 * await asyncio.to_thread(time_last_call, mesh, client))
        await wait_for_all()
        started = time.monotonic()
        mesh.api("PUT", "agent/check/pass/web-0")
        await wait_for_all()
        durations.append(1000 * (time.monotonic() - started))
        await asyncio.sleep(1)
    print(f"| CPU time for one change, ms | {1000 * (read_cpu_seconds(pid) - processor) / (2 * CHANGES):.0f} |")
    print(f"| failed check to last call, median and longest, ms | {statistics.median(delays):.0f}, {max(delays):.0f} |")
    print(f"| change to last client, median, ms | {statistics.median(durations):.0f} |")
    print(f"| added memory, MiB | {(read_proc_figure(pid, 'status', 'VmRSS') - memory) / 1024:.0f} |")
    for task in tasks:
        task.cancel()


async def run(mesh: Mesh, clients: int, token_count: int) -> None:
    async with asyncio.TaskGroup() as group:
        await measure(mesh, group, clients, token_count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--tokens", type=int, default=1, help="Number of different tokens.")
    args = parser.parse_args()
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    flags = (ACL, "-grpc-port=8502", f"-hcl=limits {{ grpc_max_conns_per_client = {args.clients + 10} }}")
    with (
        tempfile.TemporaryDirectory() as directory,
        running(Cluster(Path(directory), 1, clients=1, flags=flags)) as cluster,
        Mesh(cluster.clients[0]) as mesh,
    ):
        for number in range(INSTANCES):
            add_instance(mesh, f"web-{number}", Check={"CheckID": f"web-{number}", "TTL": "1h", "Status": "passing"})
        print(f"| figure | clients: {args.clients}, tokens: {args.tokens} |\n|---|---|")
        asyncio.run(run(mesh, args.clients, args.tokens))


if __name__ == "__main__":
    main()
