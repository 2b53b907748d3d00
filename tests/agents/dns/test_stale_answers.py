"""DNS answers of a client agent while the servers are down, or have returned without their data."""

import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from dnslib import RCODE

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.server.endpoints import status
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, current_back_end, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

MANAGEMENT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
DNS_TOKEN = "11111111-7b3c-4d58-9e21-0c4b8f7a6d13"
NODE_TOKEN = "22222222-7b3c-4d58-9e21-0c4b8f7a6d13"
READ_ALL = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
ACL = f'acl {{ enabled = true default_policy = "deny" tokens {{ dns = "{DNS_TOKEN}" default = "{NODE_TOKEN}" }} }}'


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


class Site:
    """A server and two clients with `web`. `other` also runs the primary of `db`. All lookups go to `client`."""

    def __init__(self, cluster: Cluster) -> None:
        self.server, self.client, self.other = cluster.agents
        self.file = self.client.data_dir / "dns-answers"
        both = {self.client.address, self.other.address}
        self.expected = {"web.service": both, "web.query": both, "primary.db.service": {self.other.address}}
        self.expected["c2.node"] = {self.other.address}
        self.token_path = ""

    def resolve(self, name: str) -> set[str] | str:
        answer = self.client.dns(f"{name}.consul")
        return {str(record.rdata) for record in answer.rr} or str(RCODE[answer.header.rcode])

    def resolve_all(self) -> dict[str, set[str] | str]:
        return {name: self.resolve(name) for name in self.expected}

    def observe(self, seconds: int) -> None:
        for _ in range(seconds * 2):
            assert self.resolve_all() == self.expected
            current_back_end().sleep(0.5)

    def create_dns_token(self) -> None:
        self.server.http("PUT", f"/v1/acl/policy?token={MANAGEMENT}", {"Name": "dns", "Rules": READ_ALL})
        token = self.server.http(
            "PUT", f"/v1/acl/token?token={MANAGEMENT}", {"SecretID": DNS_TOKEN, "Policies": [{"Name": "dns"}]}
        )
        self.token_path = f"/v1/acl/token/{token['AccessorID']}?token={MANAGEMENT}"

    def wipe_server(self) -> None:
        self.server.kill()
        shutil.rmtree(self.server.data_dir)
        self.server.start()

    def restart_client(self, how: signal.Signals = signal.SIGKILL) -> None:
        self.client.signal(how)
        self.client.wait()
        self.start_client()

    def start_client(self) -> None:
        self.client.start()
        until(lambda: self.client.status_of("GET", "/"), "the client's listeners")


def register(agent: Agent, name: str, *tags: str) -> None:
    check = {"TTL": "100h", "Status": "passing", "Notes": "hunter2"}
    agent.http("PUT", "/v1/agent/service/register", {"Name": name, "Tags": tags, "Meta": {"key": "hunter2"}, "Check": check})
    agent.http("PUT", f"/v1/agent/check/pass/service:{name}?note=hunter2")


@contextmanager
def run_site(directory: Path, *, has_acls: bool = True, stale_for: str = "72h") -> Iterator[Site]:
    settings = f'-hcl=leave_on_terminate = false dns_config {{ serve_stale_for = "{stale_for}" }} {ACL if has_acls else ""}'
    cluster = Cluster(directory, 1, clients=2, flags=[settings])
    site = Site(cluster)
    if has_acls:
        site.server.flags += (f'-hcl=acl {{ tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}',)
    with running(cluster):
        if has_acls:
            site.create_dns_token()
            token = {"SecretID": NODE_TOKEN, "Policies": [{"Name": "global-management"}]}
            site.server.http("PUT", f"/v1/acl/token?token={MANAGEMENT}", token)
        register(site.client, "web")
        register(site.other, "web")
        register(site.other, "db", "primary")
        site.server.http("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})
        until(lambda: site.resolve_all() == site.expected, "the first answers", 120)
        site.observe(3)
        yield site


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_answers_survive_a_restart_without_servers(tmp_path: Path, how: signal.Signals) -> None:
    with run_site(tmp_path) as site:
        site.server.kill()
        site.restart_client(how)
        site.observe(3)
        assert site.file.stat().st_mode & 0o777 == 0o600
        assert not [secret for secret in (DNS_TOKEN, NODE_TOKEN, "hunter2") if secret.encode() in site.file.read_bytes()]


def test_unchanged_answers_are_not_written_again(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        written = site.file.read_bytes()
        site.observe(15)
        assert site.file.read_bytes() == written


def test_answers_keep_their_age_across_restarts(tmp_path: Path) -> None:
    with run_site(tmp_path, stale_for="20s") as site:
        site.observe(25)
        site.server.kill()
        for _ in range(2):
            site.restart_client()
            site.observe(6)
        current_back_end().sleep(9)
        assert site.resolve("web.service") == "SERVFAIL"


def test_corrupt_answer_file_is_ignored(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        site.server.kill()
        data = site.file.read_bytes()
        for corrupt in (b"", data[:-1], data.replace(b"127.", b"126.")):
            site.client.kill()
            site.file.write_bytes(corrupt)
            site.start_client()
            assert site.resolve("web.service") == "SERVFAIL"


def test_local_state_corrects_stale_answers(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        site.server.kill()
        site.observe(5)
        for change, undo in (
            ("check/fail/service:web", "check/pass/service:web"),
            ("maintenance?enable=true", "maintenance?enable=false"),
            ("service/maintenance/web?enable=true", "service/maintenance/web?enable=false"),
            ("service/deregister/web", ""),
        ):
            site.client.http("PUT", f"/v1/agent/{change}")
            assert site.resolve("web.service") == site.resolve("web.query") == {site.other.address}
            if undo:
                site.client.http("PUT", f"/v1/agent/{undo}")
                site.observe(1)


@pytest.mark.parametrize("is_recreated", [False, True])
def test_new_cluster_keeps_answers_until_the_restore(tmp_path: Path, is_recreated: bool) -> None:
    with run_site(tmp_path) as site:
        backup = site.server.exchange("GET", "/v1/snapshot")[2]
        site.wipe_server()
        site.observe(15)
        if is_recreated:
            site.create_dns_token()
        site.observe(30)
        site.restart_client()
        site.observe(10)
        assert site.resolve("unknown.service") == "SERVFAIL"
        assert "servers are a new cluster" in site.client.log()
        assert site.client.http("GET", f"/v1/agent/self?token={MANAGEMENT}")["Stats"]["dns"] == {"new_cluster": "true"}
        site.server.http("PUT", f"/v1/snapshot?token={MANAGEMENT}", backup)
        site.observe(10)
        assert site.resolve("unknown.service") == "NXDOMAIN"
        site.other.http("PUT", "/v1/agent/service/deregister/db")
        until(lambda: site.resolve("primary.db.service") == "NXDOMAIN", "the empty answer", 3)


@pytest.mark.parametrize("change", ["tag", "check/fail/service:db", "service/deregister/db"])
def test_new_cluster_can_empty_a_name(tmp_path: Path, change: str) -> None:
    with run_site(tmp_path, has_acls=False) as site:
        del site.expected["primary.db.service"]
        site.wipe_server()
        site.observe(20)
        until(lambda: site.server.http("GET", "/v1/catalog/service/db"), "the sync", 180)
        if change == "tag":
            register(site.other, "db", "replica")
        else:
            site.other.http("PUT", f"/v1/agent/{change}")
        site.observe(1)
        assert site.resolve("primary.db.service") == ("NOERROR" if "deregister" in change else "NXDOMAIN")


def test_partly_refilled_answer_keeps_instances_until_their_node_fails(tmp_path: Path) -> None:
    with run_site(tmp_path) as site:
        site.wipe_server()
        site.observe(15)
        site.create_dns_token()
        external = {"Node": "external", "Address": "10.0.0.1", "Service": {"Service": "web"}}
        site.server.http("PUT", f"/v1/catalog/register?token={MANAGEMENT}", external)
        until(lambda: site.resolve("web.service") == {"10.0.0.1", *site.expected["web.service"]}, "the merged answer", 90)
        until(lambda: site.server.http("GET", f"/v1/catalog/node/c2?token={MANAGEMENT}"), "the node to join", 90)
        site.other.kill()
        until(lambda: site.resolve("web.service") == {"10.0.0.1", site.client.address}, "the failure", 30)
        site.server.http("DELETE", site.token_path)
        until(lambda: site.resolve("web.service") == "SERVFAIL", "the revocation", 3)


@pytest.mark.parametrize("stale_for", ["72h", "0s"])
def test_new_cluster_is_trusted_after_discarding_the_answers(tmp_path: Path, stale_for: str) -> None:
    with run_site(tmp_path, has_acls=False, stale_for=stale_for) as site:
        site.wipe_server()
        until(site.client.leader, "the new cluster", 90)
        assert site.resolve("unknown.service") == "SERVFAIL"
        assert site.file.exists() == (stale_for != "0s")
        site.client.kill()
        site.file.unlink(missing_ok=True)
        site.client.start().ready()
        assert site.resolve("web.query") == site.resolve("unknown.service") == "NXDOMAIN"


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_restart_does_not_undo_a_revocation(tmp_path: Path, method: str) -> None:
    with run_site(tmp_path) as site:
        site.server.http(method, site.token_path, {"Policies": []})
        until(lambda: not site.file.exists(), "the removal of the answers", 3)
        site.server.kill()
        site.restart_client()
        assert site.resolve("web.service") == "SERVFAIL"


@pytest.mark.parametrize(
    ("rule", "dropped"),
    [
        ('key "unused" { policy = "read" }', []),
        ('service "db" { policy = "deny" }', ["primary.db.service"]),
        ('node "c1" { policy = "deny" }', ["web.service", "web.query"]),
        ('node "c2" { policy = "deny" }', ["web.service", "web.query", "primary.db.service", "c2.node"]),
    ],
)
def test_policy_edit_drops_only_the_answers_that_it_restricts(tmp_path: Path, rule: str, dropped: list[str]) -> None:
    with run_site(tmp_path) as site:
        policy = site.server.http("GET", "/v1/acl/policy/name/dns")
        site.server.http("PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": "dns", "Rules": f"{READ_ALL} {rule}"})
        current_back_end().sleep(2)
        site.server.kill()
        site.restart_client()
        assert site.resolve_all() == site.expected | dict.fromkeys(dropped, "SERVFAIL")


@pytest.mark.parametrize("readable", ["node", "service", "key"])
def test_token_that_reads_no_instance_gets_servfail(tmp_path: Path, readable: str) -> None:
    with run_site(tmp_path) as site:
        site.server.http("PUT", "/v1/acl/policy", {"Name": "less", "Rules": f'{readable}_prefix "" {{ policy = "read" }}'})
        site.server.http("PUT", site.token_path, {"Policies": [{"Name": "less"}]})
        until(lambda: site.resolve("web.service") == site.resolve("web.query") == "SERVFAIL", "the denial", 3)
        assert site.resolve("c2.node") == ({site.other.address} if readable == "node" else "SERVFAIL")
        assert site.client.http("GET", f"/v1/health/service/web?token={DNS_TOKEN}") == []


@pytest.mark.parametrize(("error", "unknown"), [(RequestFailed, "SERVFAIL"), (PermissionDenied, "NXDOMAIN")])
def test_unidentified_cluster_still_gives_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[DiscoveryError], unknown: str
) -> None:
    monkeypatch.setattr(status._RaftStats, "build_reply", Mock(side_effect=error("no statistics")))
    with run_site(tmp_path, has_acls=False) as site:
        assert site.resolve("unknown.service") == unknown


def test_cluster_identification_is_not_rate_limited(tmp_path: Path) -> None:
    with run_site(tmp_path, has_acls=False) as site:
        # The lookup itself needs two calls.
        site.client.flags += ("-hcl=limits { rpc_rate = 10 rpc_max_burst = 2 }",)
        site.restart_client()
        current_back_end().sleep(20)
        assert site.resolve("unknown.query") == "NXDOMAIN"


def test_restore_still_counts_after_a_server_restart(tmp_path: Path) -> None:
    with run_site(tmp_path, has_acls=False) as site:
        backup = site.server.exchange("GET", "/v1/snapshot")[2]
        site.client.kill()
        site.server.flags += ('-hcl=raft_snapshot_threshold = 1 raft_snapshot_interval = "5s"',)
        site.wipe_server()
        site.server.ready().http("PUT", "/v1/snapshot", backup)
        site.other.kill()
        site.server.http("PUT", "/v1/catalog/deregister", {"Node": "c2"})
        snapshots = site.server.log().count("snapshot taken")
        until(lambda: site.server.log().count("snapshot taken") > snapshots, "a snapshot")
        site.server.kill()
        site.server.start().ready()
        site.client.start().ready()
        assert site.resolve("primary.db.service") == site.resolve("unknown.service") == "NXDOMAIN"


def test_new_cluster_does_not_empty_health_results(tmp_path: Path) -> None:
    with run_site(tmp_path, has_acls=False) as site:
        path = "/v1/health/service/external?passing"
        # No agent syncs this instance to the new cluster.
        instance = {"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "external"}}
        site.server.http("PUT", "/v1/catalog/register", instance)
        assert site.client.http("GET", f"{path}&cached")
        site.wipe_server()
        until(lambda: site.server.http("GET", "/v1/health/service/web"), "the clients to join the new cluster", 120)
        for _ in range(15):
            assert site.client.http("GET", f"{path}&cached")
            assert [site.client.status_of("GET", path + mode)[0] for mode in ("", "&stale")] == [500, 500]
            current_back_end().sleep(1)
        assert site.client.http("GET", "/v1/health/service/never-registered") == []

        site.server.http("PUT", "/v1/catalog/register", instance)
        assert site.client.http("GET", path)
        site.server.http("PUT", "/v1/catalog/deregister", {"Node": "external"})
        assert site.client.http("GET", path) == []
        until(lambda: site.client.http("GET", f"{path}&cached") == [], "the cached result to become empty")
