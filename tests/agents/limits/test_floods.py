"""Three real servers under floods that would exhaust their memory. Like the kernel, the test kills a server above its limit.

Run it with `-s` to see the memory of each server after each step.
"""

import re
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.framework.agents import Agent, Cluster, background, running
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh
from tests.framework.operations.metrics import scrape
from tests.framework.waiting import until

from . import floods, held_floods
from .held_requests import HTTPS_PORT
from .held_requests import many_descriptors as many_descriptors

pytestmark = [pytest.mark.long, pytest.mark.processes("memory"), pytest.mark.timeout(600)]

LIMIT_MIB: Final = 192
FLOODS: Final = (
    floods.LargeValues,
    floods.ForwardedValues,
    floods.SmallKeys,
    floods.Logins,
    floods.Sessions,
    floods.Registrations,
    floods.LongRegistrations,
    floods.LongKeys,
    floods.Imports,
    floods.XdsStreams,
)


class Site:
    """Cluster with an application on its client agent, which has the service `web`, a check and a session."""

    def __init__(self, directory: Path) -> None:
        self._reloaded = directory / "reloaded.hcl"
        self._reloaded.touch()
        self.cluster = Cluster(directory, 3, clients=1, flags=[ACL, "-log-level=info"])
        self.client = self.cluster.clients[0]
        self.client.flags += (f'-hcl=acl {{ tokens {{ default = "{MANAGEMENT_TOKEN}" }} }}',)
        self.client.flags += ('-hcl=telemetry { prometheus_retention_time = "1h" }',)
        certificate, key = Ca(directory).issue("agent", "localhost")
        https = f'-hcl=ports {{ https = {HTTPS_PORT} }} tls {{ https {{ cert_file = "{certificate}" key_file = "{key}" }} }}'
        for server in self.cluster.servers:
            limit = f'-hcl=limits {{ max_memory = "{LIMIT_MIB}MiB" }} connect {{ enabled = true }}'
            server.flags += (
                limit,
                "-grpc-port=8502",
                "-grpc-tls-port=8503",
                f"-config-file={self._reloaded}",
                https,
                etcd_flag(),
            )
        self.client.flags += (f'-hcl=limits {{ max_memory = "{LIMIT_MIB}MiB" }}', https)
        self.api = Mesh(self.client).api
        self._peaks: dict[str, int] = {}
        """Highest resident memory of each server in MiB since the last report."""
        self._killed: list[str] = []
        self._session = ""

    def start_application(self) -> None:
        check = {"CheckID": "web", "TTL": "1h", "Status": "passing"}
        self.api("PUT", "agent/service/register", {"Name": "web", "Address": "10.0.0.1", "Check": check})
        self._session = self.api("PUT", "session/create", {"TTL": "1h", "NodeChecks": []})["ID"]
        until(lambda: self.client.dns("web.service.consul").rr, "the service in DNS")

    def enforce_limit(self) -> None:
        for server in self.cluster.servers:
            # A server may be restarting.
            with suppress(OSError, IndexError, AssertionError, AttributeError):
                peak = server.read_peak_megabytes()
                self._peaks[server.name] = max(peak, self._peaks.get(server.name, 0))
                if peak >= LIMIT_MIB:
                    self._killed.append(f"{server.name} used {peak} MiB")
                    server.signal(signal.SIGKILL)

    def look_up(self) -> None:
        assert [str(record.rdata) for record in self.client.dns("web.service.consul").rr] == ["10.0.0.1"]
        assert self.api("GET", "health/service/web")

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Enforce the limit during a step, and print the memory of the servers afterwards."""
        try:
            with repeating(self.enforce_limit):
                yield
        finally:
            assert not self._killed, f"servers exceeded their limit of {LIMIT_MIB} MiB in the step {name!r}"
        print(f"{name:>10}:", " | ".join(map(self._describe_memory, self.cluster.servers)))
        for server in self.cluster.servers:
            assert server.process is not None
            Path(f"/proc/{server.process.pid}/clear_refs").write_text("5")
        self._peaks.clear()

    def _describe_memory(self, server: Agent) -> str:
        gauges = Mesh(server).api("GET", "agent/metrics")["Gauges"]
        sizes = {each["Name"].rpartition(".")[2]: int(each["Value"]) >> 20 for each in gauges}
        return f"used {sizes['memory_used_bytes']}, resident {sizes['sys_bytes']}, peak {self._peaks[server.name]} MiB"

    def read_used_mebibytes(self, server: Agent) -> int:
        gauges = Mesh(server).api("GET", "agent/metrics")["Gauges"]
        return next(int(each["Value"]) >> 20 for each in gauges if each["Name"].endswith("memory_used_bytes"))

    def check_essential_writes(self) -> None:
        for verb, status in (("warn", "warning"), ("pass", "passing")):
            self.api("PUT", f"agent/check/{verb}/web")
            until(partial(self._has_status, status), f"the check to be {status} in the catalog")
        assert self.api("PUT", f"session/renew/{self._session}")
        assert self.api("DELETE", "kv/obsolete")
        assert self.client.get("obsolete") is None

    def _has_status(self, status: str) -> bool:
        return bool(self.api("GET", "health/checks/web?consistent")[0]["Status"] == status)

    def count_view_reads(self) -> float:
        """Return how many lookups the client has answered from its own copy of a service's instances."""
        return float(re.findall(r"(?m)^consul_client_view_reads\w* (\S+)", scrape(self.client, MANAGEMENT_TOKEN))[0])

    def take_snapshots(self) -> None:
        """Save a backup, and let each server take a Raft snapshot."""
        counts = {server: server.log().count("snapshot taken") for server in self.cluster.servers}
        self._reload('raft_snapshot_threshold = 1 raft_snapshot_interval = "1s"')
        assert self.api("DELETE", "kv/obsolete")
        assert self.client.exchange("GET", "/v1/snapshot", timeout=120)[2]
        until(lambda: all(each.log().count("snapshot taken") > count for each, count in counts.items()), "Raft snapshots", 120)
        self._reload("")

    def _reload(self, settings: str) -> None:
        self._reloaded.write_text(settings)
        for server in self.cluster.servers:
            Mesh(server).api("PUT", "agent/reload")

    def kill_servers(self) -> None:
        for server in self.cluster.servers:
            server.kill()

    def start_servers(self) -> None:
        for server in self.cluster.servers:
            server.start()
        for server in self.cluster.servers:
            server.ready()
        until(lambda: self.api("GET", "health/service/web?consistent"), "the client agent to reach the leader")


@contextmanager
def repeating(action: Callable[[], None]) -> Iterator[None]:
    """Call `action` ten times per second, and once more at the end."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(0.1):
            action()
        action()

    with background(1) as executor:
        future = executor.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
    future.result()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Yield one cluster for all floods, so that each finds the memory as the previous one has left it."""
    site = Site(tmp_path_factory.mktemp("floods"))
    with running(site.cluster):
        site.start_application()
        yield site


@pytest.fixture(scope="module")
def restarted_servers(site: Site) -> None:
    """Undo the fragmentation from open requests, which differs between the servers.

    The leader does not reject writes for a follower that it does not need for a quorum, so that one could reach its limit.
    """
    site.kill_servers()
    site.start_servers()


@pytest.mark.parametrize("token", ["", MANAGEMENT_TOKEN], ids=["anonymous", "token"])
@pytest.mark.parametrize("length", [10, 60_000], ids=["small", "large"])
@pytest.mark.parametrize("flood", held_floods.ALL, ids=lambda flood: flood.__name__)
def test_agents_survive_requests_that_stay_open(site: Site, flood: held_floods.Flood, length: int, token: str) -> None:
    def list_counted_mebibytes() -> list[int]:
        gauges = [gauge for agent in site.cluster.agents for gauge in Mesh(agent).api("GET", "agent/metrics")["Gauges"]]
        return [int(each["Value"]) >> 20 for each in gauges if each["Name"].endswith("requests.bytes")]

    with site.step("held"), repeating(site.look_up), ExitStack() as requests:
        flood(requests, site.cluster, length, token)
        site.check_essential_writes()
        assert site.client.put("obsolete", b"value")
    assert site.client.read_peak_megabytes() < LIMIT_MIB
    with site.step("closed"):
        until(lambda: not any(list_counted_mebibytes()), "the requests to end", 60)
        until(lambda: all(site.read_used_mebibytes(each) < LIMIT_MIB * 0.7 for each in site.cluster.servers), "free memory", 60)
    for agent in site.cluster.agents:
        assert "Traceback" not in agent.log()


@pytest.mark.usefixtures("restarted_servers")
@pytest.mark.parametrize("kind", FLOODS, ids=lambda kind: kind.__name__)
def test_servers_survive_a_flood_and_recover(site: Site, kind: type[floods.Flood]) -> None:
    with site.step("before"):
        until(lambda: site.client.put("obsolete", b"value"), "a write")
        flood = kind(site.cluster)
    with site.step("flood"), repeating(site.look_up):
        flood.fill()
        site.check_essential_writes()
    with site.step("snapshot"), repeating(site.look_up):
        site.take_snapshots()
    site.kill_servers()
    view_reads = site.count_view_reads()
    with site.step("restart"):
        site.start_servers()
        site.check_essential_writes()
    with site.step("refill"), repeating(site.look_up):
        flood.fill()
        # Servers answer no read while they apply a large delete, so DNS then depends on the client's subscription.
        until(lambda: site.count_view_reads() > view_reads, "the client to subscribe again", 60)
    with site.step("cleanup"), repeating(site.look_up):
        flood.clean()
        until(flood.add, "the servers to accept more", 60)
        flood.clean()
        until(lambda: site.client.put("obsolete", b"value"), "a write", 60)
    for agent in site.cluster.agents:
        assert "Traceback" not in agent.log()
