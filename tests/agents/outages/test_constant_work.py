"""A slow server gets no more work than a healthy one, however often applications ask for the services that an agent watches.

The tests count what the client agents send and receive. `scripts/bench storms` measures the effect on a large fleet.
"""

import json
import math
import signal
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pytest
from dnslib import RCODE, DNSRecord

from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import ServerConnection
from tests.framework.agents import DNS_PORT, SEEDS, SERVER_PORT, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

DNS_TOKEN: Final = "11111111-7b3c-4d58-9e21-0c4b8f7a6d13"
READ_ALL: Final = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
TOKENS: Final = f'initial_management = "root" agent = "root" default = "root" dns = "{DNS_TOKEN}"'
FLAGS: Final = (f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {TOKENS} }} }}',)
INSTANCES: Final = 60
PATH: Final = f"/v1/health/service/web?token={DNS_TOKEN}"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the requests by method, the "connections" and the received "bytes" of client agents."""
    counts: Counter[str] = Counter()
    dial, send, receive = Dialer.dial, ServerConnection._send_request, ServerConnection.data_received
    of_clients: list[object] = []

    async def count_dial(dialer: Dialer, address: str, type_byte: int, connection: Any, **options: Any) -> Any:
        await dial(dialer, address, type_byte, connection, **options)
        if dialer._back_off is not None:
            of_clients.append(connection)
            counts["connections"] += 1
        return connection

    def count_request(connection: ServerConnection, stream_id: int, number: int, method: str, body: bytes) -> None:
        counts[str(method)] += connection in of_clients
        send(connection, stream_id, number, method, body)

    def count_bytes(connection: ServerConnection, data: bytes) -> None:
        counts["bytes"] += len(data) * (connection in of_clients)
        receive(connection, data)

    monkeypatch.setattr(Dialer, "dial", count_dial)
    monkeypatch.setattr(ServerConnection, "_send_request", count_request)
    monkeypatch.setattr(ServerConnection, "data_received", count_bytes)
    return counts


@dataclass
class Site:
    """Three servers, and a client whose applications ask for `web` over DNS, with stale reads and with a blocking query."""

    cluster: Cluster
    resolver: socket.socket
    rate: int
    """DNS lookups and stale reads per second, each."""
    policy_path: str
    snapshot_bytes: int = 0
    outcomes: Counter[str] = field(default_factory=Counter)
    subscribed_at: list[str] = field(default_factory=list)
    is_running: bool = True

    @property
    def client(self) -> Agent:
        return self.cluster.clients[0]

    def run(self, seconds: float) -> None:
        """Let the applications ask, without waiting for the responses."""
        for _ in range(math.ceil(seconds * self.rate)):
            self.resolver.send(DNSRecord.question("web.service.consul").pack())
            with suppress(TimeoutError):
                self.client.status_of("GET", f"{PATH}&stale&tag=none", timeout=0.01)
            current_back_end().sleep(1 / self.rate)
            with suppress(BlockingIOError):
                while True:
                    self.outcomes[str(RCODE[DNSRecord.parse(self.resolver.recv(65535)).header.rcode])] += 1

    def watch(self) -> None:
        index = "1"
        while self.is_running:
            status, headers, _ = self.client.status_of("GET", f"{PATH}&index={index}&wait=5s", timeout=60)
            index = headers["X-Consul-Index"] if status == 200 else index
            current_back_end().sleep(1 / self.rate)

    def find_server(self) -> Agent:
        """Return the server that has the client's subscription."""
        return next(each for each in self.cluster.servers if self.subscribed_at[-1].startswith(f"{each.address}:"))

    def register(self, name: str) -> None:
        instance = {"Node": name, "Address": "192.0.2.1", "Service": {"Service": "web", "Meta": {"padding": "x" * 500}}}
        next(each for each in self.cluster.servers if each.process).http("PUT", "/v1/catalog/register", instance)

    def pause(self, servers: list[Agent], seconds: float) -> None:
        for server in servers:
            server.signal(signal.SIGSTOP)
        self.run(seconds)
        for server in servers:
            server.signal(signal.SIGCONT)


@contextmanager
def run_site(directory: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str], rate: int) -> Iterator[Site]:
    with running(Cluster(directory, 3, clients=1, flags=FLAGS)) as cluster, closing(socket.socket(type=socket.SOCK_DGRAM)) as udp:
        leader = cluster.leader()
        policy = leader.http("PUT", "/v1/acl/policy", {"Name": "dns", "Rules": READ_ALL})
        leader.http("PUT", "/v1/acl/token", {"SecretID": DNS_TOKEN, "Policies": [{"Name": "dns"}]})
        udp.setblocking(False)
        udp.connect((cluster.clients[0].address, DNS_PORT))
        site = Site(cluster, udp, rate, f"/v1/acl/policy/{policy['ID']}")
        open_call = ServerConnection.open_call

        def record_subscription(connection: ServerConnection, method: Any, request: Any) -> Any:
            site.subscribed_at += [connection.address] * (method == "Health.Subscribe")
            return open_call(connection, method, request)

        monkeypatch.setattr(ServerConnection, "open_call", record_subscription)
        for number in range(INSTANCES):
            site.register(f"n{number}")
        before = work["bytes"]
        site.client.http("GET", PATH)
        site.snapshot_bytes = work["bytes"] - before
        with background() as pool:
            watcher = pool.submit(site.watch)
            try:
                site.run(3)
                work.clear()
                site.outcomes.clear()
                yield site
            finally:
                site.is_running = False
                watcher.result()


# --- Triggers ----------------------------------------------------------------------------------------------------------


def _slow_down(site: Site) -> None:
    current_links().delay(site.client, site.cluster.servers, 0.7, port=SERVER_PORT)


def _edit_policy(site: Site) -> None:
    _slow_down(site)
    site.cluster.leader().http("PUT", site.policy_path, {"Name": "dns", "Rules": READ_ALL + ' key "unused" { policy = "read" }'})


def _restore(site: Site) -> None:
    backup = site.cluster.leader().exchange("GET", "/v1/snapshot")[2]
    site.register("lost")
    _slow_down(site)
    site.cluster.leader().http("PUT", "/v1/snapshot", backup)


def _stall(site: Site) -> None:
    for _ in range(4):
        site.pause(site.cluster.servers, 2.5)
        site.run(0.5)


def _restart_all(site: Site, seconds_apart: float = 0) -> None:
    for server in site.cluster.servers:
        server.kill()
    site.run(20)
    for server in site.cluster.servers:
        server.start()
        site.run(seconds_apart)


def _lose_quorum(site: Site) -> None:
    others = [each for each in site.cluster.servers if each is not site.find_server()]
    for server in others:
        server.kill()
    site.run(40)
    for server in others:
        server.start()


TRIGGERS: Final[dict[str, tuple[Callable[[Site], object], int, bool]]] = {
    "slow servers": (_slow_down, 0, True),
    "policy edit": (_edit_policy, 0, True),
    "restore": (_restore, 1, True),
    "stalls": (_stall, 0, True),
    "server killed": (lambda site: site.find_server().kill(), 0, True),
    "server paused": (lambda site: site.pause([site.find_server()], 15), 0, True),
    "no quorum": (_lose_quorum, 0, True),
    "all paused": (lambda site: site.pause(site.cluster.servers, 8), 0, False),
    "all restarted": (_restart_all, 0, False),
}
"""For each trigger: its function, the number of snapshots that it needs, and whether all lookups must succeed."""
SHORT: Final = ("policy edit", "restore", "server killed")


@pytest.mark.parametrize("rate", split_cases(short=[10], long=[1]))
@pytest.mark.parametrize("trigger", split_cases(short=SHORT, long=[name for name in TRIGGERS if name not in SHORT]))
def test_recovery_costs_a_fixed_amount(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str], trigger: str, rate: int
) -> None:
    apply, snapshots, stays_available = TRIGGERS[trigger]
    with run_site(tmp_path, monkeypatch, work, rate) as site:
        started = current_back_end().now()
        apply(site)
        site.run(15)
        seconds = current_back_end().now() - started
        print(f"{seconds:.0f} s: {+work}, {site.outcomes}, {site.snapshot_bytes} bytes in a snapshot")
        assert work["Health.ServiceNodes"] == 0
        assert work["Health.Subscribe"] <= 3
        assert work["connections"] <= 3
        assert work["bytes"] < (snapshots + 0.5) * site.snapshot_bytes
        # In a pool this small, the agent reports to each suspected server once a second.
        assert work.pop("Status.Ping", 0) <= 3 * seconds
        assert sum(count for method, count in work.items() if "." in method) <= 40
        assert site.outcomes.keys() == ({"NOERROR"} if stays_available else {"NOERROR", "SERVFAIL"})

        site.register("new")
        until(lambda: b'"new"' in site.client.status_of("GET", f"{PATH}&stale")[2], "the change to arrive", 2)


def test_subscription_waits_for_the_first_election_of_restarted_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str]
) -> None:
    with run_site(tmp_path, monkeypatch, work, 10) as site:
        _restart_all(site, seconds_apart=4)
        site.run(8)
        assert work["Health.ServiceNodes"] == 0
        assert work["bytes"] < site.snapshot_bytes / 2
        site.register("new")
        until(lambda: b'"new"' in site.client.status_of("GET", f"{PATH}&stale")[2], "the change to arrive", 2)


@pytest.mark.long
@pytest.mark.parametrize("rate", [10, 1])
def test_server_that_returns_first_does_not_get_every_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str], rate: int
) -> None:
    with run_site(tmp_path, monkeypatch, work, rate) as site:
        first, *others = site.cluster.servers
        for server in site.cluster.servers:
            server.kill()
        first.start()
        site.run(20)
        work.clear()
        site.run(40)
        assert work["Health.ServiceNodes"] <= 40

        for server in others:
            server.start()
        site.cluster.leader()
        until(lambda: site.client.status_of("GET", f"{PATH}&stale")[0] == 200, "an answer", 5)


@pytest.mark.parametrize("fault", ["silent", "without a leader"])
def test_agent_leaves_a_failing_server_within_seconds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str], fault: str
) -> None:
    with run_site(tmp_path, monkeypatch, work, 2) as site:
        failing = site.find_server()
        current_links().silence(failing, site.client if fault == "silent" else site.cluster.servers, port=SERVER_PORT)
        site.cluster.servers.sort(key=lambda each: each is failing)
        site.run(8 if fault == "silent" else 15)
        assert site.find_server() is not failing
        assert site.outcomes.keys() == {"NOERROR"}
        site.register("new")
        until(lambda: b'"new"' in site.client.status_of("GET", f"{PATH}&stale")[2], "the change to arrive", 1)


def test_agent_leaves_a_server_without_a_leader_for_a_slow_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str]
) -> None:
    with run_site(tmp_path, monkeypatch, work, 1) as site:
        failing = site.find_server()
        others = [each for each in site.cluster.servers if each is not failing]
        current_links().delay(site.client, others, 1.1, port=SERVER_PORT)
        current_links().silence(failing, others, port=SERVER_PORT)
        site.run(25)
        assert site.find_server() is not failing


def test_new_permission_raises_the_index_only_with_the_new_instances(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str]
) -> None:
    """Two responses with the same index have the same instances. Otherwise a blocking query would miss the difference."""
    with run_site(tmp_path, monkeypatch, work, 1) as site:
        leader = site.cluster.leader()
        leader.http("PUT", site.policy_path, {"Name": "dns", "Rules": READ_ALL.replace('node_prefix ""', 'node_prefix "n1"')})
        site.run(3)
        _slow_down(site)
        leader.http("PUT", site.policy_path, {"Name": "dns", "Rules": READ_ALL})
        counts: dict[str, int] = {}
        for _ in range(40):
            _, headers, body = site.client.status_of("GET", f"{PATH}&stale")
            count = len(json.loads(body))
            assert counts.setdefault(headers["X-Consul-Index"], count) == count
            current_back_end().sleep(0.2)
        assert count == INSTANCES


@pytest.mark.parametrize("fault", ["killed", "paused", "RPC blocked"])
def test_view_stops_answering_once_no_server_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str], fault: str
) -> None:
    with run_site(tmp_path, monkeypatch, work, 2) as site:
        if fault == "RPC blocked":
            current_links().silence(site.cluster.servers, site.client, port=SERVER_PORT)
        for server in site.cluster.servers if fault != "RPC blocked" else ():
            server.signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        site.run(0.5 if fault == "killed" else 6)
        assert site.client.dns("web.service.consul").header.rcode == RCODE.SERVFAIL
        assert site.client.status_of("GET", f"{PATH}&stale", timeout=60)[0] == 500


def test_stale_reads_with_an_unknown_token_cost_a_fixed_amount(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Counter[str]
) -> None:
    path = "/v1/health/service/web?stale&token=22222222-7b3c-4d58-9e21-0c4b8f7a6d13"
    with run_site(tmp_path, monkeypatch, work, 1) as site:
        for _ in range(100):
            assert site.client.status_of("GET", path)[0] == 403
            current_back_end().sleep(0.1)
        assert work["Health.ServiceNodes"] + work["Internal.Permissions"] <= 10
        site.cluster.leader().http("PUT", "/v1/acl/token", {"SecretID": path.rpartition("=")[2]})
        until(lambda: site.client.status_of("GET", path)[0] == 200, "the new token", 0.2)
