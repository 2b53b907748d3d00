"""`migrate consul` with real Consul clusters under load. Run with `-s` to see the failed requests and the interruptions."""

import contextlib
import re
import signal
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.framework.agents import SHORT_TIMEOUTS, Agent, fresh_address
from tests.framework.certificates import Ca
from tests.framework.consul import IS_OLD, ConsulAgent
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

from .migration import ACL, ENCRYPT, TOKEN, Job, MigrationRun, running_jobs, start_runs, wait_for_output

pytestmark = needs("consul")


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as exits:
        yield exits


class ConsulCluster:
    """Three servers and two clients. Each client has a service, and a lock that depends on its check.

    `own` has one more flag for each of the agents that it names.
    """

    def __init__(self, directory: Path, stack: contextlib.ExitStack, *flags: str, own: Mapping[str, str] = frozendict()) -> None:
        addresses = [fresh_address() for _ in range(3)]
        self.flags = [*flags, *(f"-retry-join={address}" for address in addresses)]
        server_flags = ["-server", "-bootstrap-expect=3", *self.flags]
        server_flags += [f'-hcl=acl {{ tokens {{ master = "{TOKEN}" }} }} performance {{ raft_multiplier = 2 }}']
        self.servers = {
            name: ConsulAgent(directory, name, *server_flags, f"-pid-file={directory / name}.pid", address=address)
            for name, address in zip(("old1", "old2", "old3"), addresses, strict=True)
        }
        self.clients = [ConsulAgent(directory, "real", *self.flags), Agent(directory, "ours", *self.flags, "-retry-interval=1s")]
        self.stop_command = f"-stop-command=kill $(cat {directory}/{{name}}.pid)"
        self.sessions: dict[str, str] = {}
        for agent in (*self.servers.values(), *self.clients):
            agent.flags = (*agent.flags, *([own[agent.name]] if agent.name in own else []))
        for server in self.servers.values():
            stack.callback(server.start().kill)
        # Clients would cache that their token does not exist yet.
        until(lambda: len(self.servers["old1"].http("GET", "/v1/catalog/service/consul")) == 3, "Consul's servers", 60)
        for client in self.clients:
            stack.callback(client.start().kill)
        for client in self.clients:
            self.add_service_and_lock(client)

    def add_service_and_lock(self, agent: Agent) -> None:
        service = {"Name": "web", "Check": {"TCP": f"{self.clients[0].address}:8500", "Interval": "60s", "Status": "passing"}}
        until(lambda: agent.put("ready", b""), "Consul to accept writes", 60)
        until(lambda: agent.exchange("PUT", "/v1/agent/service/register", service), "the registration")
        body = {"TTL": "300s", "Checks": ["serfHealth", "service:web"]}
        session = self.sessions[agent.name] = until(lambda: agent.http("PUT", "/v1/session/create", body), "a session")["ID"]
        assert agent.http("PUT", f"/v1/kv/locks/{agent.name}?acquire={session}", b"") is True

    @contextlib.contextmanager
    def under_load(self) -> Iterator[None]:
        """Use the cluster during the block, and check afterwards that nothing is lost."""
        real, ours = self.clients
        writers = {client: create_writer(client) for client in self.clients}
        locks = until(lambda: real.http("GET", "/v1/kv/locks?recurse"), "the locks")

        def finds_services(_: int) -> bool:
            return {"real", "ours"} <= {each["Node"]["Node"] for each in real.http("GET", "/v1/health/service/web?passing&stale")}

        with running_jobs(*writers.values(), Job("stale reads", finds_services)):
            yield
        keys = set(until(lambda: ours.http("GET", "/v1/kv/?keys"), "the keys"))
        assert {f"{client.name}/{number}" for client, job in writers.items() for number in job.succeeded} - keys == set()
        assert {key.partition("/")[0] for key in keys} == {"ready", "locks", "real", "ours"}
        assert ours.http("GET", "/v1/kv/locks?recurse") == locks
        assert {each["Node"]["Node"] for each in ours.http("GET", "/v1/health/service/web?passing")} == set(self.sessions)
        for session in self.sessions.values():
            assert ours.http("PUT", f"/v1/session/renew/{session}")[0]["ID"] == session


def create_writer(client: Agent) -> Job:
    return Job(f"writes through {client.name}", lambda number: client.put(f"{client.name}/{number}", b"x"))


def create_runs(directory: Path, consul: ConsulCluster, size: int, *flags: str) -> list[MigrationRun]:
    """Return the runs for new servers with addresses of their own."""
    directory.mkdir()
    addresses = [fresh_address() for _ in range(size)]
    common = ["-server", f"-bootstrap-expect={size}", "-yes", f"-http-addr={consul.clients[0].address}:8500", *consul.flags]
    common += [SHORT_TIMEOUTS, *flags, *(f"-retry-join={address}" for address in addresses)]
    return [MigrationRun(directory, f"new{number}", *common, address=address) for number, address in enumerate(addresses, 1)]


def check_refusal(directory: Path, consul: ConsulCluster) -> None:
    (run,) = create_runs(directory, consul, 1, "-node=real", "-datacenter=dc2", ENCRYPT, ACL, f"-data-dir={directory.parent}")
    run.start()
    run.finish(1)
    for problem in ("is not empty", 'set it to "dc1"', "same node_name", "gossip is not encrypted", "acl.enabled differs"):
        assert problem in run.log()


def check_refusal_for_gateway(directory: Path, consul: ConsulCluster) -> None:
    service = {"Kind": "mesh-gateway", "Service": "gateway", "Port": 443, "Meta": {"consul-wan-federation": "1"}}
    proxy = {"Config": {"envoy_public_listener_json": "{}"}}
    gateway = {"Node": "edge", "Address": "192.0.2.1", "Service": {**service, "Proxy": proxy}}
    consul.clients[0].http("PUT", "/v1/catalog/register", gateway)
    for server in consul.servers.values():
        until(partial(server.http, "GET", "/v1/catalog/service/gateway?stale"), "the gateway to be replicated")
    for status, flag in ((1, "-accept-losses"), (0, "-accept-broken-agents")):
        (run,) = create_runs(directory / flag.lstrip("-"), consul, 1, "-dry-run", flag)
        run.start()
        run.finish(status)
        assert ("Connect them directly: gateway on edge" in run.log()) == bool(status)
        assert re.search(r"envoy_public_listener_json is not supported.*\s+It is set in: gateway on edge", run.log())
    consul.clients[0].http("PUT", "/v1/catalog/deregister", {"Node": "edge"})
    for server in consul.servers.values():
        until(partial(has_no_gateway, server), "the removal to be replicated")


def has_no_gateway(server: Agent) -> bool:
    return not server.http("GET", "/v1/catalog/service/gateway?stale")


def undo_before_last_step(directory: Path, consul: ConsulCluster, stack: contextlib.ExitStack) -> None:
    runs = create_runs(directory, consul, 2)
    start_runs(stack, runs)
    stopped = []
    for consequence in ("Consul continues", "Writes are interrupted"):
        stopped.append(consul.servers[wait_for_output(runs, rf"NOW STOP Consul on (\w+) .* {consequence}")[1]])
        stopped[-1].kill()
    coordinator, _ = wait_for_output(runs, "can no longer be undone")
    coordinator.signal(signal.SIGINT)
    wait_for_output([coordinator], "NOW START Consul again")
    for server in stopped:
        server.start()
    for run in runs:
        run.finish(1)
        assert "The migration is undone" in run.log()
        assert not list(run.data_dir.iterdir())
    until(lambda: stopped[0].http("GET", "/v1/operator/autopilot/health")["FailureTolerance"] == 1, "three voters", 60)


@pytest.mark.long
def test_migration_to_new_addresses_is_undone_then_loses_nothing(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    consul = ConsulCluster(tmp_path, stack)
    check_refusal(tmp_path / "refused", consul)
    check_refusal_for_gateway(tmp_path, consul)
    undo_before_last_step(tmp_path / "undone", consul, stack)
    runs = create_runs(tmp_path / "new", consul, 3, consul.stop_command)
    with consul.under_load():
        start_runs(stack, runs)
        for run in runs:
            run.finish()
    assert sorted(runs[0].http("GET", "/v1/status/peers")) == sorted(f"{run.address}:8300" for run in runs)
    # The mesh is off by default in Consul 1.8.7, and on in 1.16.
    assert ("connect { enabled = false }" in runs[0].log()) == IS_OLD
    assert runs[0].status_of("GET", "/v1/connect/ca/roots")[0] == (500 if IS_OLD else 200)


@pytest.mark.long
def test_migration_on_same_addresses_with_acls_loses_nothing(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    consul = ConsulCluster(tmp_path, stack, ENCRYPT, ACL)
    leader = next(server for server in consul.servers.values() if server.address == server.leader())
    consul.add_service_and_lock(leader)
    node_ids = {node["Node"]: node["ID"] for node in leader.http("GET", "/v1/catalog/nodes")}
    directory = tmp_path / "new"
    directory.mkdir()
    flags = ["-server", "-yes", f"-token={TOKEN}", consul.stop_command, *consul.flags]
    runs = [
        MigrationRun(directory, name, *flags, f"-http-addr={old.address}:8500", address=old.address)
        for name, old in consul.servers.items()
    ]
    with consul.under_load():
        start_runs(stack, runs)
        for run in runs:
            run.finish()
    assert list(leader.http("GET", "/v1/agent/services")) == ["web"]
    until(lambda: {node["Node"]: node["ID"] for node in leader.http("GET", "/v1/catalog/nodes")} == node_ids, "all nodes")
    peers = {f"{run.address}:8300" for run in runs}
    until(lambda: set(leader.http("GET", "/v1/status/peers")) == peers, "the configured ports in the Raft configuration")
    assert TOKEN not in "".join(run.log() for run in runs)


SERVER = "server.dc1.consul"
VERIFY = "-hcl=verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true"


def format_tls(ca_file: str, pair: tuple[str, str]) -> str:
    return f'-hcl=ca_file = "{ca_file}" cert_file = "{pair[0]}" key_file = "{pair[1]}"'


def create_replacements(directory: Path, consul: ConsulCluster, own: Mapping[str, str], *flags: str) -> list[MigrationRun]:
    directory.mkdir()
    common = ["-server", "-yes", consul.stop_command, *consul.flags, *flags]
    return [
        MigrationRun(directory, name, *common, own[name], f"-http-addr={old.address}:8500", address=old.address)
        for name, old in consul.servers.items()
    ]


def read_refusal(directory: Path, consul: ConsulCluster, tls: str) -> str:
    run = create_replacements(directory, consul, dict.fromkeys(consul.servers, tls), "-dry-run")[0]
    run.start()
    run.finish(1)
    return run.log()


@pytest.mark.long
@pytest.mark.parametrize("name", [SERVER, "*.dc1.consul"])
def test_migration_with_only_an_intermediate_ca_loses_nothing(tmp_path: Path, stack: contextlib.ExitStack, name: str) -> None:
    root = Ca(tmp_path)
    issuer, sibling = Ca(tmp_path, "issuer", root), Ca(tmp_path, "sibling", root)
    own = {node: format_tls(issuer.file, issuer.issue(node, name)) for node in ("old1", "old2", "old3")}
    own |= {node: format_tls(issuer.file, issuer.issue(node, "client.dc1.consul")) for node in ("real", "ours")}
    consul = ConsulCluster(tmp_path, stack, VERIFY, own=own)

    # Go accepts this usage, and OpenSSL does not.
    any_usage = issuer.issue("any", SERVER, usage=ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)
    assert "certificate purpose" in read_refusal(tmp_path / "usage", consul, format_tls(issuer.file, any_usage))
    other = sibling.issue("other", SERVER)
    assert "does not trust the CA of old2" in read_refusal(tmp_path / "ours-only", consul, format_tls(sibling.file, other))
    assert "old2 rejects the new server's" in read_refusal(tmp_path / "both", consul, format_tls(root.file, other))

    runs = create_replacements(tmp_path / "new", consul, own)
    with consul.under_load():
        start_runs(stack, runs)
        for run in runs:
            run.finish()


@pytest.mark.long
def test_migration_fails_if_a_client_agent_is_rejected(tmp_path: Path, stack: contextlib.ExitStack) -> None:
    ca, second = Ca(tmp_path), Ca(tmp_path, "second")
    both = tmp_path / "both.pem"
    both.write_text(Path(ca.file).read_text() + Path(second.file).read_text())
    pairs = {node: ca.issue(node, SERVER) for node in ("old1", "old2", "old3")}
    pairs |= {"real": second.issue("real"), "ours": ca.issue("ours")}
    own = {node: format_tls(str(both), pair) for node, pair in pairs.items()}
    own["old3"] = format_tls(str(both), ca.issue("wildcard", "*.dc1.consul"))
    consul = ConsulCluster(tmp_path, stack, VERIFY, own=own)
    assert "old3 have only the name *.dc1.consul" in read_refusal(tmp_path / "mixed", consul, own["old1"])

    new = {node: format_tls(ca.file, pair) for node, pair in pairs.items()}
    runs = create_replacements(tmp_path / "new", consul, new, "-accept-broken-agents")
    start_runs(stack, runs)
    for run in runs:
        run.finish(1)
        assert re.search(r"\(1 cannot\):\s+- real: TLS handshake .* unknown authority", run.log()), run.log()
        assert "complete" not in run.log()
    assert not [key for key in consul.clients[1].http("GET", "/v1/kv/?keys") if "migration" in key]
