"""Lasting outages that need an operator, in a cluster with the files of `discovery init`. They need virtual time.

A test starts a site with `run_site`, applies one function of `OUTAGES`, and lets time pass with `Site.run_applications`.
Each test file maps the names of all outages to what it expects, so a new outage needs an alert and a diagnosis.
"""

import base64
import json
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from discovery.cli.init.cluster_files import read_setting
from discovery.storage.files import LOG_FILE
from discovery.storage.log import LogStore
from tests.framework.agents import SERF_PORT, SERVER_PORT, Agent, Cluster, current_back_end
from tests.framework.faults.low_memory import add_limit_file, set_level
from tests.framework.faults.unapplied_entries import failing_to_apply
from tests.framework.operations.acls import call
from tests.framework.operations.init_command import create_agent, init
from tests.framework.virtual.agents import current_links, disk_of
from tests.framework.waiting import until

ROUND_SECONDS: Final = 15
"""Interval of the applications' requests."""


class Site:
    """Three servers and three clients that run `web`. `leader` and `followers` are the roles before the outage."""

    def __init__(self, directory: Path, cluster: Cluster, cleanup: ExitStack) -> None:
        self.directory = directory
        self.cluster = cluster
        self.cleanup = cleanup
        self.servers = cluster.servers
        self.clients = cluster.clients
        self.agents = cluster.agents
        self.leader = cluster.leader()
        self.followers = cluster.followers()
        self.token = (directory / "operator/management.token").read_text().strip()

    def call(self, agent: Agent, method: str, path: str, body: object = None) -> Any:
        """Send a request that must succeed, with the management token."""
        status, reply = call(agent, method, path, body, self.token)
        assert status == 200, reply
        return reply

    def write(self, agent: Agent, key: str) -> None:
        """Try to write a value that needs several packets."""
        with suppress(OSError):
            agent.status_of("PUT", f"/v1/kv/{key}?token={self.token}", b"x" * 3000, timeout=2)

    def run_applications(self, seconds: float) -> None:
        """Look up `web` at each client and write at the first one, once per `ROUND_SECONDS`, whatever the results are."""
        clock = current_back_end()
        end = clock.now() + seconds
        while clock.now() < end:
            next_round = clock.now() + ROUND_SECONDS
            for client in self.clients:
                with suppress(OSError):
                    client.dns("web.service.consul")
            self.write(self.clients[0], "state")
            clock.sleep(next_round - clock.now())


@contextmanager
def run_site(directory: Path) -> Iterator[Site]:
    cluster = Cluster(directory, 3, clients=3)
    clients = [f"-client={each.name}={each.address}" for each in cluster.clients]
    init(directory, *clients, *(each.address for each in cluster.servers))
    cluster.servers = [create_agent(directory, each.name, each.address) for each in cluster.servers]
    add_limit_file(*cluster.servers)
    cluster.clients = [create_agent(directory, each.name, each.address) for each in cluster.clients]
    with ExitStack() as cleanup:
        cleanup.callback(cluster.stop)
        _start(cluster.servers)
        init(directory, "-create-tokens")
        _start(cluster.clients)
        site = Site(directory, cluster, cleanup)
        token = site.call(site.leader, "PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})["SecretID"]
        for client in site.clients:
            client.http("PUT", f"/v1/agent/service/register?token={token}", {"Name": "web"})
        until(lambda: all(len(each.dns("web.service.consul").rr) == 3 for each in site.clients), "all instances of web")
        site.run_applications(ROUND_SECONDS)
        yield site


def _start(agents: list[Agent]) -> None:
    for agent in agents:
        agent.start()
    for agent in agents:
        agent.ready()


def _kill(*agents: Agent) -> None:
    for agent in agents:
        agent.kill()


def _hang_disks(*agents: Agent) -> None:
    for agent in agents:
        disk_of(agent).hang()


def _slow_down_disks(site: Site) -> None:
    for server in site.servers:
        disk_of(server).slow(0.2)


def _wipe_servers(site: Site) -> None:
    _kill(*site.servers)
    for server in site.servers:
        shutil.rmtree(server.data_dir)
    _start(site.servers)


def _corrupt_logs(site: Site) -> None:
    _kill(*site.followers)
    for server in site.followers:
        for file in (server.data_dir / "raft").glob(f"{LOG_FILE}*"):
            file.write_bytes(b"x" * file.stat().st_size)
        server.start()


def _change_gossip_key(site: Site) -> None:
    server = site.followers[0]
    server.kill()
    (server.data_dir / "serf/local.keyring").write_text(json.dumps([base64.b64encode(b"x" * 32).decode()]))
    server.start()


def _find_dns_token(site: Site) -> str:
    """Return the API path of the DNS token."""
    secret = read_setting(site.directory / site.clients[0].address / "secrets.hcl", "dns")
    return f"acl/token/{call(site.leader, 'GET', 'acl/token/self', token=secret)[1]['AccessorID']}"


def _delete_service_token(site: Site) -> None:
    """Delete the token of an instance of `pay`, whose check then fails once and recovers."""
    client = site.clients[0]
    token = site.call(site.leader, "PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "pay"}]})
    check = {"TTL": "1h", "Status": "passing"}
    client.http("PUT", f"/v1/agent/service/register?token={token['SecretID']}", {"Name": "pay", "Check": check})
    site.call(site.leader, "DELETE", f"acl/token/{token['AccessorID']}")
    site.call(client, "PUT", "agent/check/fail/service:pay")
    until(lambda: not site.call(site.leader, "GET", "catalog/service/pay"), "the withdrawal of pay")
    site.call(client, "PUT", "agent/check/pass/service:pay")


def _break_log_file(site: Site) -> None:
    client = site.clients[0]
    client.kill()
    client.flags += ("-log-file=/dev/full", "-log-level=debug")
    client.start().ready()


def _write_unappliable_entry(site: Site, *servers: Agent) -> None:
    for server in servers:
        site.cleanup.enter_context(failing_to_apply(server, "poison"))
    site.write(site.leader, "poison")


def _change_state(site: Site) -> None:
    server = site.followers[0]
    site.call(site.leader, "PUT", "kv/key", "right")
    until(lambda: server.get("key", f"&stale&token={site.token}"), "the replication")
    server.signal(signal.SIGTERM)
    server.wait()
    with closing(LogStore(server.data_dir / "raft" / LOG_FILE)) as log:
        hard_state = log.load().hard_state
        log.append([replace(entry, data=entry.data.replace(b"right", b"wrong")) for entry in list(log.iterate(1))], hard_state)
    server.start().ready()


OUTAGES: Final[dict[str, Callable[[Site], object]]] = {
    "follower down": lambda site: _kill(site.followers[0]),
    "quorum lost": lambda site: _kill(*site.followers),
    "all servers down": lambda site: _kill(*site.servers),
    "servers lost their data": _wipe_servers,
    "many clients down": lambda site: _kill(*site.clients[1:]),
    "leader isolated": lambda site: current_links().silence(site.leader, site.agents),
    "leader gossip blocked": lambda site: current_links().silence(site.leader, site.agents, port=SERF_PORT),
    "all servers gossip blocked": lambda site: current_links().silence(site.servers, site.agents, port=SERF_PORT),
    "leader RPC blocked": lambda site: current_links().cut(site.agents, site.leader, port=SERVER_PORT, both_ways=False),
    "leader loses large packets": lambda site: current_links().limit_size(site.leader, site.agents, 1400),
    "wrong gossip key": _change_gossip_key,
    "clients cut off": lambda site: current_links().silence(site.servers, site.clients),
    "client RPC blocked": lambda site: current_links().silence(site.clients[0], site.servers, port=SERVER_PORT),
    "DNS token denied": lambda site: site.call(site.leader, "PUT", _find_dns_token(site), {"Policies": []}),
    "DNS token deleted": lambda site: site.call(site.leader, "DELETE", _find_dns_token(site)),
    "service token deleted": _delete_service_token,
    "client drops logs": _break_log_file,
    "client disk hung": lambda site: _hang_disks(site.clients[0]),
    "client disk full": lambda site: disk_of(site.clients[0]).fill(),
    "leader disk hung": lambda site: _hang_disks(site.leader),
    "follower disk hung": lambda site: _hang_disks(site.followers[0]),
    "all server disks hung": lambda site: _hang_disks(*site.servers),
    "all server disks slow": _slow_down_disks,
    "all servers low on memory": lambda site: set_level(80, *site.servers, token=site.token),
    "leader disk full": lambda site: disk_of(site.leader).fill_nearly(),
    "majority of logs corrupt": _corrupt_logs,
    "follower cannot apply": lambda site: _write_unappliable_entry(site, site.followers[0]),
    "no server can apply": lambda site: _write_unappliable_entry(site, *site.servers),
    "state differs": _change_state,
}
