"""Measures what a transparent sidecar with many upstreams costs its client agent, and what a change of one instance sends.

A real Envoy receives the configuration. ACLs deny by default, and half of the services use HTTP. Needs `envoy`.
"""

import argparse
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path

from tests.framework.agents import Cluster, running
from tests.framework.features.mesh.envoy import ACL, Mesh
from tests.framework.installed_programs import find
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds, read_proc_figure

CHANGES = 10
IDLE_SECONDS = 10


def register(mesh: Mesh, number: int, status: str = "passing") -> None:
    proxy = {"Kind": "connect-proxy", "Service": f"s{number}-sidecar-proxy", "Port": 21000}
    proxy["Proxy"] = {"DestinationServiceName": f"s{number}"}
    node = {"Node": f"n{number}", "Address": f"10.0.{number // 250}.{number % 250 + 1}"}
    mesh.api("PUT", "catalog/register", {**node, "Service": proxy, "Check": {"Name": "up", "Status": status}})


def count_updates(mesh: Mesh) -> dict[str, int]:
    """Return how often Envoy has received each kind of resource. For endpoints and routes, this is the sum over all."""
    stats = mesh.get(mesh.admin_ports["web"], "/stats?filter=update_success$")
    kinds = {"endpoints": r"cluster\.", "clusters": r"cluster_manager\.", "listeners": r"listener_manager\.", "routes": r"http\."}
    return {kind: sum(map(int, re.findall(rf"(?m)^{start}\S+ (\d+)$", stats))) for kind, start in kinds.items()}


def count_healthy(mesh: Mesh, cluster: str) -> int:
    stats = mesh.get(mesh.admin_ports["web"], f"/stats?filter=^cluster.{cluster}.*membership_healthy$")
    return sum(map(int, re.findall(r"(?m) (\d+)$", stats)))


def measure(mesh: Mesh, upstreams: int) -> None:
    assert mesh.agent.process is not None
    pid = mesh.agent.process.pid
    for number in range(upstreams):
        register(mesh, number)
        if number % 2:
            mesh.write("service-defaults", f"s{number}", Protocol="http")
    mesh.add_service("web", Mode="transparent")
    mesh.start_envoy("web", "-sidecar-for=web", f"-token={mesh.create_token('web')}")
    mesh.expect("LIVE\n", mesh.admin_ports["web"], "/ready")
    memory, processor = read_proc_figure(pid, "status", "VmRSS"), read_cpu_seconds(pid)
    mesh.write("service-intentions", "*", Sources=[{"Name": "web", "Action": "allow"}])
    until(
        lambda: count_healthy(mesh, r"s\d") == upstreams and count_updates(mesh)["routes"] >= upstreams // 2, "all upstreams", 300
    )
    print(f"| CPU time to load them, s | {read_cpu_seconds(pid) - processor:.1f} |")
    time.sleep(IDLE_SECONDS)
    processor = read_cpu_seconds(pid)
    time.sleep(IDLE_SECONDS)
    print(f"| idle, % of a core | {100 * (read_cpu_seconds(pid) - processor) / IDLE_SECONDS:.1f} |")
    processor, before, delays = read_cpu_seconds(pid), count_updates(mesh), []
    for number in range(CHANGES):
        started = time.monotonic()
        register(mesh, number, "critical")
        until(lambda: not count_healthy(mesh, f"s{number}.default"), "the change")  # noqa: B023
        delays.append(1000 * (time.monotonic() - started))
        time.sleep(1.5)
    print(f"| CPU time for a change of one instance, ms | {1000 * (read_cpu_seconds(pid) - processor) / CHANGES:.0f} |")
    print(f"| until Envoy shows it, median, ms | {statistics.median(delays):.0f} |")
    sent = ", ".join(f"{(count - before[kind]) / CHANGES:g} {kind}" for kind, count in count_updates(mesh).items())
    print(f"| resources sent for it | {sent} |")
    print(f"| added memory, MiB | {(read_proc_figure(pid, 'status', 'VmRSS') - memory) / 1024:.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--upstreams", type=int, default=1000)
    args = parser.parse_args()
    if find("envoy") is None:
        sys.exit("envoy must be in PATH, or in the directory that PEERS names")
    with (
        tempfile.TemporaryDirectory() as directory,
        running(Cluster(Path(directory), 1, clients=1, flags=(ACL, "-grpc-port=8502"))) as cluster,
        Mesh(cluster.clients[0]) as mesh,
    ):
        print(f"| figure of the agent | {args.upstreams} upstreams |\n|---|---|")
        measure(mesh, args.upstreams)


if __name__ == "__main__":
    main()
